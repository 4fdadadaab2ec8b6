"""Queries and administrative actions for the API, the command line and `top`. They return data and print nothing."""
