-- Returns the stored size of each job, so that the caller can limit how much it reads with one command.
--
-- KEYS  1 rows         HASH    id -> serialized job, possibly preceded by its note
-- ARGV  1.. id
local sizes = {}
for n, id in ipairs(ARGV) do sizes[n] = redis.call('HSTRLEN', KEYS[1], id) end
return sizes
