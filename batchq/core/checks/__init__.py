"""Checks an app, a pool's settings or a call before any job runs."""
