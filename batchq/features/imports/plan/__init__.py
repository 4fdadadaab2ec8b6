"""The second and third stage: they gather what is known about the last import, and decide what to do."""
