"""The features that are built on the queue, one folder each. See ARCHITECTURE.md."""
