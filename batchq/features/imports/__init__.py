"""Bulk import: each row of a file becomes one job, in bounded memory.

```
readers/:  source → formats → csv_rows | json_rows | xlsx_rows | parquet_rows → Row | UnreadableRow
then:      column_map → build → run → Producer
```

`session` sets this up for the command and for `api`, the Python API, from the options in `request`. `opener` opens each
input and checks its columns. `part` reports the progress of one input to the local state file (`state`) and to
`reports/`: the rejects file (`rejects`) and the store's record (`tracker`). There, `queries` reads that record, and
`tables` writes the failed rows as a table. `holds` keeps the order of a sequence after a rejected row.

In `corrections/`, `correction` runs the edited rows of an import. They come in one of two forms:

```
a table:            table_file → edits (with spreadsheet) → values → edited_table
the original file:  the readers → digests → difference → original → corrected_file
```

Each chunk is enqueued under an idempotency key, which is the only checkpoint. Chunk boundaries must therefore depend
only on the file and the options. A change to which rows are accepted needs a new `state.READER` version.
"""
