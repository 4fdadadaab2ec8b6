-- register: a worker's lease begins. Ids are never used twice.
--
-- KEYS  1 leases       ZSET    worker -> end of its lease, ms; 0: sealed
--       2 meta         HASH    totals; `lease`: the longest lease in use
-- ARGV  1 worker
--       2 lease        ms
--       3.. command    all that scripts make
--
-- Returns ok | sealed | denied, a command
--! include clock
--! include whole
local leases, meta = unpack(KEYS)
local lease = tonumber(ARGV[2])

local stands = redis.call('ZSCORE', leases, ARGV[1])
if stands and tonumber(stands) == 0 then return {'sealed'} end

-- Redis 8.6.2 and later raise an error if the argument count does not suit the command, so try each count in use.
local function is_permitted(command)
  for _, count in ipairs({1, 2, 3, 0}) do
    local valid, permitted = pcall(redis.acl_check_cmd, command, unpack({leases, leases, leases}, 1, count))
    if valid then return permitted end
  end
  return false -- the server does not have the command
end

-- Redis does not roll back a script that fails on a missing permission, so such a user must not claim jobs.
for i = 3, redis.acl_check_cmd and #ARGV or 0 do
  if not is_permitted(ARGV[i]) then return {'denied', ARGV[i]} end
end

redis.call('HDEL', meta, '') -- a first write that is allowed at maxmemory
redis.call('ZADD', leases, whole(fire_ms(clock(), lease)), ARGV[1])
if lease > (natural(redis.call('HGET', meta, 'lease')) or 0) then redis.call('HSET', meta, 'lease', lease) end
return {'ok'}
