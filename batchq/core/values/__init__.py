"""Checks a call against its handler's parameters, and converts its values by their annotations."""
