"""The first stage: it reads the start of a file, checks its columns, and chooses their types."""
