"""The last stage: it sends the jobs in chunks, and records what became of each row."""
