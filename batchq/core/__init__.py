"""Values and rules that every other layer uses."""
