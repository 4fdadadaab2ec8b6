"""Schedules: jobs that are enqueued by cron expression or at an interval. See docs/schedules.md.

Every master offers each tick (`scheduler`), and the store accepts it once. A schedule is either declared in the
app's code, or stored at run time (`stored`).
"""
