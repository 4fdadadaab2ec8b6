"""What people see of jobs: the history of their runs, filters and search, and the masking of credentials."""
