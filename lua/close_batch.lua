-- Closes a batch. Its callbacks are enqueued when its last job has ended, which may be now.
--
-- ARGV  the batch's id
--
-- Returns 'ok', 'unknown' or 'damaged'.
local batches = require('batches')

local batch, problem = batches.read(ARGV[1])
if not batch then return problem end
batches.check()
require('meta').allow_writes()
batch.closed = 1
batches.save(batch)
return 'ok'
