"""The history: searching past attempts, statistics per handler and samples of queues. See docs/history.md."""
