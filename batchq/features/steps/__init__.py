"""Durable steps: a handler runs again from the top, and its saved steps return their values.

`journal` reads what the store has saved. `saving` writes to it for one attempt, and `attempt` implements `step`,
`sleep` and `wait_for` with that. A job that must wait is suspended: its attempt ends as a snooze, which a signal can
cut short. Only the worker that holds the job decides which signal a wait receives, or that it has timed out, and it
saves that decision before the handler sees it.
"""
