"""Loads and checks the settings, including the table of dedicated workers."""
