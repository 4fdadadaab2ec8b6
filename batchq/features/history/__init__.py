"""The history: past attempts, statistics per handler and samples of queues. See docs/history.md.

A worker packs the attempts that it acknowledges together into one chunk per handler (`batchq.core.reporting.history`).
The store keeps chunks up to a size and an age per queue. Counts and durations go to shared memory
(`batchq.system.meters`), from which the master serves metrics and stores each handler's statistics.
"""
