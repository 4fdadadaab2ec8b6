"""The checks behind `batchq doctor`, and behind the problems that the overview, `status` and `top` start with.

`problems` lists the checks that all four run. They are in `queues`, `backlogs`, `pools`, `schedules` and `imports`, and
only read. Only `doctor` runs the others, which write, are slow, or describe the host that they run on: `app`, `server`,
`permissions` and `spool`.
"""
