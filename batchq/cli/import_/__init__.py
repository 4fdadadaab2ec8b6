"""`batchq import`: the command, its progress display and its reports."""
