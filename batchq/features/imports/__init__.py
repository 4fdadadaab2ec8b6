"""Bulk import: each row of a file becomes one job, in bounded memory.

```
source → formats → csv_rows | json_rows | xlsx_rows | parquet_rows → Row | Bad → mapping → build → run → Producer
```

`session` sets this up for the command and for `handle`, the Python API. `lane` keeps the local state, `tracker` the
store's record, and `correction` reads a table of failed rows back.

Each chunk is enqueued under an idempotency key, which is the only checkpoint. Chunk boundaries must therefore depend
only on the file and the options. A change to which rows are accepted needs a new `lane.READER` version.
"""
