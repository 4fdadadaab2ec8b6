-- Closes a batch. Its callbacks are enqueued when its last job has ended, which may be now.
--
-- ARGV  the batch's id, and further JSON members for the argument of on_complete
--
-- Returns 'ok', 'unknown' or 'damaged'.
local batches = require('batches')

local batch, problem = batches.read(ARGV[1])
if not batch then return problem end
batches.check()
require('meta').allow_writes()
if batch.closed == 0 and batch.on_complete ~= '' then batch.on_complete = batch.on_complete .. ARGV[2] end
batch.closed = 1
batches.save(batch)
return 'ok'
