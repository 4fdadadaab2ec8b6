"""Runs claimed jobs and records their outcomes. Shared by both worker loops and the test harness."""
