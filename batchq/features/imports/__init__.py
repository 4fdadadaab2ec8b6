"""Bulk import: each row of a file becomes one job, in bounded memory.

```
readers/:  source → formats → csv_rows | json_rows | xlsx_rows | parquet_rows → Row | UnreadableRow
then:      mapping → build → run → Producer
```

`session` sets this up for the command and for `api`, the Python API, from the options in `request`. `part` reports the
progress of one input to the local state file (`state`), the rejects file (`rejects`) and the store's record
(`tracker`). `queries` reads that record, `tables` writes the failed rows as a table, and `correction` reads it back.

Each chunk is enqueued under an idempotency key, which is the only checkpoint. Chunk boundaries must therefore depend
only on the file and the options. A change to which rows are accepted needs a new `state.READER` version.
"""
