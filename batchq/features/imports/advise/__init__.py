"""Finds what to tell the operator and the developer. Nothing here changes a job."""
