-- Deletes some of the runs that are too old or over the size limit. At maxmemory, the limit is 0.
--
-- ARGV  1  the age limit in ms
--       2  the size limit in bytes
--
-- Returns 1 if there may be more to delete.
if redis.call('EXISTS', K.run_sizes) == 0 then return 0 end
check_types(K.runs, K.run_names, K.run_sizes, K.meta)
local runs = require('runs')
local max_bytes = runs.has_room() and tonumber(ARGV[2]) or 0
require('meta').allow_writes()
local cutoff = string.format('%013d', math.max(0, require('clock').ms - ARGV[1]))
return runs.trim(cutoff, max_bytes) and 0 or 1
