"""Store implementations and what opens them. Each is imported only when a URL selects it."""
