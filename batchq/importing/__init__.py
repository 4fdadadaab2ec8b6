"""Bulk import: each row of a file becomes one job, in bounded memory.

```
source → formats → csv_rows | json_rows | xlsx_rows | parquet_rows → Row | Bad → build → run (chunks) → Producer
```

Each chunk is enqueued under an idempotency key, which is the only checkpoint. Chunk boundaries must therefore depend
only on the file and the options. A change to which rows are accepted needs a new `lane.READER` version.
"""
