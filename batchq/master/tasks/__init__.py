"""The tasks of the master's loop. `base` defines a task, and `task_set` creates them all."""
