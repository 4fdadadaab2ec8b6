"""The stored forms of jobs, their values, and the records of features."""
