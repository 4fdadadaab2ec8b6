"""Schedules: jobs that are enqueued by cron expression or at an interval. See docs/schedules.md."""
