"""A seeded simulation of an application, its pools and its operators, which checks docs/guarantees.md.

`world.py` runs it. Every other subject is a `Part`: it draws its options, adds its actions, and checks its promises
against `calls.py`, the record of what callers and handlers saw. No check reads the store's internal state.

To add a feature, write a `Part` in a new module and list it in `parts.py`. `batches.py` is a short example.
Cause its rare events with a script in `rare_events.py`, because any change gives every seed another run.
The master's tasks are the real ones, so those in `batchq/features/tasks.py` run here without a change.
Feeds have their own simulation, in `tests/features/feeds/test_simulation.py`.
"""
