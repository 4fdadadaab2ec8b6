-- Adds chunks of cancelled, purged or expired jobs to the history. A full server stores none.
--
-- ARGV  1    the size limit of each of their streams, in bytes
--       2    the time of removals that are not recorded, or ''
--       3    the stream that stands for those
--       4..  the name and data of each chunk
check_types(K.runs, K.run_names, K.run_sizes, K.run_gaps)
local runs = require('runs')
if not runs.has_room() then return 0 end
if ARGV[2] ~= '' then redis.call('ZADD', K.run_gaps, 'GT', ARGV[2], ARGV[3]) end
for n = 4, #ARGV, 2 do runs.add_removals(ARGV[n], ARGV[n + 1], tonumber(ARGV[1])) end
return 1
