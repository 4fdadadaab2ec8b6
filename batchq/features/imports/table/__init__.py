"""What an import does differently for a handler from `tables.register`.

The opener sees the table's columns as the handler's signature, so detection, rejection, resuming and corrections are
those of any import. `rows` then reads the whole file before the first job, and lets the database find its repeated
keys. `texts` writes the rows of a CSV file or a sheet as CSV, which `packs` gathers, and which a worker can COPY.
Most lines of a CSV file need no parsing for that. See `readers/plain`.
"""
