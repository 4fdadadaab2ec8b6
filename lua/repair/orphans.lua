-- orphans: finds which of the given jobs are in no state, and optionally restores them in the same atomic step.
--
-- KEYS  1 rows         HASH    id -> serialized job
--       2 attempts     HASH    id -> fencing token
--       3 notes        HASH    id -> attempt metadata
--       4 priority     HASH    id -> priority
--       5 given        ZSET    caller-supplied ids
--       6 results      HASH    id -> result
--       7 pending      LIST    ready jobs
--       8 prioritized  ZSET    ready jobs with a priority
--       9 delayed      ZSET    scheduled jobs
--      10 dead         ZSET    dead jobs
--      11 completed    ZSET    retained jobs
--      12 leases       ZSET    worker -> end of its lease
--      13 meta         HASH    counters
--      14 wake         LIST    notifications
--      15 batched      HASH    id -> batch
--      16 batches      HASH    batch -> record
--      17 batch_ends   ZSET    batch -> end time
--      18.. active     SET     of each worker, in the order of ARGV
-- ARGV  1 restore      0 | 1
--       2 count        number of ids
--       3.. the ids, then every worker that has a lease
--
-- Returns changed (read the workers again) | ok, id, ...
--! include clock
--! include whole
--! include hint
--! include note
--! include ready
--! include delay
--! include ends
--! include batch
--! include failed
--! include workers
local k = {
  rows = KEYS[1], attempts = KEYS[2], notes = KEYS[3], priority = KEYS[4], given = KEYS[5], results = KEYS[6],
  pending = KEYS[7], prioritized = KEYS[8], delayed = KEYS[9], dead = KEYS[10], completed = KEYS[11], leases = KEYS[12],
  meta = KEYS[13], wake = KEYS[14], batched = KEYS[15], batches = KEYS[16], batch_ends = KEYS[17],
}
local KEEP_RESULT_MS, SLICE = 86400000, 10000

--! check all
local ids = {unpack(ARGV, 3, 2 + tonumber(ARGV[2]))}
local active = active_keys(k.leases, 3 + #ids)
if not active then return {'changed'} end

local missing = {}
for _, id in ipairs(ids) do missing[id] = redis.call('HEXISTS', k.rows, id) == 1 or nil end
for _, key in ipairs({k.prioritized, k.delayed, k.dead, k.completed}) do
  for i, score in ipairs(redis.call('ZMSCORE', key, unpack(ids))) do
    if score then missing[ids[i]] = nil end
  end
end
for _, key in ipairs(active) do
  for i, held in ipairs(redis.call('SMISMEMBER', key, unpack(ids))) do
    if held == 1 then missing[ids[i]] = nil end
  end
end
for start = 0, redis.call('LLEN', k.pending) - 1, SLICE do
  if not next(missing) then break end
  for _, id in ipairs(redis.call('LRANGE', k.pending, start, start + SLICE - 1)) do
    if missing[id] then missing[id] = nil end
  end
end
local orphans, places = {}, {}
for _, id in ipairs(ids) do
  if missing[id] then orphans[#orphans + 1], places[#places + 1] = id, #places + 1 end
end
if ARGV[1] == '0' or #orphans == 0 then return {'ok', unpack(orphans)} end

redis.call('HDEL', k.meta, '') -- a first write that is allowed at maxmemory
local us = clock()
local now = due_ms(us)
local left, notes = uncancelled(k, {}, places, orphans, us)
for i, place in ipairs(left) do
  local id, note = orphans[place], notes[i]
  if note.reason ~= '-' then
    redis.call('ZADD', k.dead, whole(now), id)
  elseif redis.call('HEXISTS', k.results, id) == 1 then
    redis.call('ZADD', k.completed, whole(now + KEEP_RESULT_MS), id)
  else
    if natural(redis.call('HGET', k.attempts, id)) then
      -- A worker whose lease entry was deleted may still run the job. A new token makes its outcome stale.
      advance(k.attempts, id)
      note.forgiven = note.forgiven + 1
      put_notes(k, {id}, {note})
    end
    local scheduled = string.match(note.row or redis.call('HGET', k.rows, id), '^{"t":%d+,"at":(%d+)')
    local fire = math.min(math.max(note.since, natural(scheduled) or 0), LATEST_MS)
    if fire > now then delay(k.delayed, id, fire) else ready(k.pending, k.prioritized, k.priority, k.meta, {id}) end
  end
end
hint(k.wake, 8)
return {'ok', unpack(orphans)}
