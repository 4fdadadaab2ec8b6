"""Runs a workload on a store and on a naive scheduler, to show that limits are used and not only kept.

`workloads.py` draws the limits and the jobs, `rules.py` has the limits as the manual describes them, and
`schedulers.py` has the simulated workers. All times are in milliseconds since the start of the run.
"""
