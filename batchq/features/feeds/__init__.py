"""`--key`: makes a handler's target follow a series of complete exports.

Once the jobs of a feed have ended, the target equals the latest file, apart from rejected and dead rows. In doubt, a
record stays in the target, and its row runs again. Every run is a new import, which `update` takes through these steps:

1. **Examine.** `handlers` finds the key's parameters, and `reading` reads the whole file, once. `key_file` compares it
   with the records of the last one, and `refusals` stops a file that may not be its next version. Nothing has
   changed up to here.
2. **Settle.** `earlier_jobs` deletes the feed's waiting and dead jobs, and waits for its running ones, so that a record
   never has two jobs. Each record whose job is not known to have completed is marked as unsettled.
3. **Choose.** `key_file` records the removals and the rows that will run, and commits before any job is enqueued.
4. **Send.** `run` enqueues the removals, and then the rows as in any other import.

`update` asks one of two kinds of `records` what the target holds. The steps above are those of `key_records`. For a
handler from `tables.register`, `table_records` compares each file with the table instead.

`attempt` writes each run to the feed's `record` in the store. `status` derives the feed's state from that, from the
`progress` of its jobs, and from its `parents`. `actions` has the changes that an operator can make to the record.
`declared` is `App.feed`, whose schedule looks for files with `folder`.

Feeds are built on `features/imports`, which imports nothing from here. `session` extends the session of an import, and
`entry` chooses between the two.
"""
