-- counters: finds damaged counters, optionally rebuilds them, and compares the number of rows with the states.
--
-- KEYS  1 meta         HASH    counters
--       2 rows         HASH    id -> serialized job
--       3 notes        HASH    id -> attempt metadata
--       4 batched      HASH    id -> batch
--       5 pending      LIST    ready jobs
--       6 prioritized  ZSET    ready jobs with a priority
--       7 delayed      ZSET    scheduled jobs
--       8 dead         ZSET    dead jobs
--       9 completed    ZSET    retained jobs
--      10 leases       ZSET    worker -> end of its lease
--      11.. active     SET     of each worker, in the order of ARGV
-- ARGV  1 rebuild      0 | 1
--       2 names        the counters, separated by spaces
--       3.. every worker that has a lease
--
-- Returns changed (read the workers again) | ok, number of rows, number of jobs in a state, damaged counter, ...
--! include whole
--! include note
--! include workers
local meta, rows, notes, batched, pending, prioritized, delayed, dead, completed, leases = unpack(KEYS, 1, 10)
-- With these signs, the totals add up to the number of unfinished jobs.
local SIGNS = {enqueued = 1, requeued = 1, completed = -1, dead = -1, cancelled = -1, purged = -1, dropped = -1}

local active = active_keys(leases, 3)
if not active then return {'changed'} end
local unfinished = redis.call('LLEN', pending) + redis.call('ZCARD', prioritized) + redis.call('ZCARD', delayed)
for _, key in ipairs(active) do unfinished = unfinished + redis.call('SCARD', key) end

local function rebuilt(name)
  local n = 0
  if name == 'batched' then
    n = redis.call('HLEN', batched)
  elseif name == 'marks' then
    for _, key in ipairs(active) do
      for _, id in ipairs(redis.call('SMEMBERS', key)) do n = n + read_note(redis.call('HGET', notes, id)).cancel end
    end
  elseif SIGNS[name] then
    for other, sign in pairs(SIGNS) do n = n + sign * (natural(redis.call('HGET', meta, other)) or 0) end
    n = math.max(0, SIGNS[name] * (unfinished - n))
  end
  return whole(n)
end

local answer = {'ok', redis.call('HLEN', rows), unfinished + redis.call('ZCARD', dead) + redis.call('ZCARD', completed)}
for name in string.gmatch(ARGV[2], '%S+') do
  if not natural(redis.call('HGET', meta, name) or '0') then
    answer[#answer + 1] = name
    if ARGV[1] == '1' then
      redis.call('HDEL', meta, '') -- a first write that is allowed at maxmemory
      redis.call('HSET', meta, name, rebuilt(name))
    end
  end
end
return answer
