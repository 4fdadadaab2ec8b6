"""Worker processes: the sync loop, which runs one handler at a time, and the concurrent loop."""
