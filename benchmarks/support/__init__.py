"""The rig, the handlers and the payloads that the benchmarks share."""
