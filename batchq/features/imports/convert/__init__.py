"""Turns a row into a job: it matches the columns to a handler's parameters, and converts the cells."""
