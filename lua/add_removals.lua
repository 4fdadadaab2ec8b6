-- Adds chunks of cancelled, purged or expired jobs to the history. A full server stores none.
--
-- ARGV  1    the size limit of such chunks, in bytes
--       2    the time of removals that are not recorded, or ''
--       3    the stream that stands for those
--       4..  the name and data of each chunk
check_types(K.runs, K.run_names, K.removal_sizes, K.run_gaps)
local runs = require('runs')
if not runs.has_room() then return 0 end
if ARGV[2] ~= '' then redis.call('ZADD', K.run_gaps, 'GT', ARGV[2], ARGV[3]) end
runs.add(K.removal_sizes, 4, {}, tonumber(ARGV[1]), true)
return 1
