-- Deletes some of the runs that are too old or over the size limit. At maxmemory, the limit is 0.
--
-- ARGV  1  the age limit in ms
--       2  the size limit in bytes
--       3  the size limit of removals
--
-- Returns 1 if there may be more to delete.
if redis.call('EXISTS', K.run_sizes, K.removal_sizes) == 0 then return 0 end
check_types(K.runs, K.run_names, K.run_sizes, K.removal_sizes, K.meta)
local runs = require('runs')
local has_room = runs.has_room()
require('meta').allow_writes()
local cutoff = string.format('%013d', math.max(0, require('clock').ms - ARGV[1]))
local is_done = runs.trim(K.run_sizes, cutoff, has_room and tonumber(ARGV[2]) or 0)
  and runs.trim(K.removal_sizes, cutoff, has_room and tonumber(ARGV[3]) or 0)
if redis.call('EXISTS', K.run_sizes, K.removal_sizes) == 0 then redis.call('DEL', K.runs, K.run_names) end
return is_done and 0 or 1
