"""Operating system support for masters and workers: shared memory, process titles, streams and pid files."""
