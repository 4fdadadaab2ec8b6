"""`batchq top`: a live view of queues, workers and dead jobs. A thread polls the store, so keys never wait for it."""
