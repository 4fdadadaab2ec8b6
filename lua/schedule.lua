-- schedule: replaces schedule records that still have the expected value, and enqueues the job of each change.
--
-- KEYS  1 schedules    HASH    name -> record
--       2 rows         HASH    id -> job
--       3 pending      LIST    ready jobs
--       4 prioritized  ZSET    ready jobs with a priority
--       5 priority     HASH    id -> priority, if not 0
--       6 dead         ZSET    dead jobs
--       7 completed    ZSET    retained jobs
--       8 meta         HASH    totals
--       9 wake         LIST    notifications
-- ARGV  1.. name, expected record, new record, id of a job that must have finished,
--           new job's id, its row without the first brace, its priority. '' means none.
--
-- Returns two values per change: ok | refused | stale, and the stored record if stale
--! include clock
--! include whole
--! include hint
--! include ready
local schedules, rows, pending, prioritized, priority, dead, completed, meta, wake = unpack(KEYS, 1, 9)

local function is_unfinished(id)
  return redis.call('HEXISTS', rows, id) == 1
    and not redis.call('ZSCORE', dead, id) and not redis.call('ZSCORE', completed, id)
end

--! check all
local answer, accepted, ids = {}, {}, {}
for i = 1, #ARGV, 7 do
  local name, expected, _, after, id = unpack(ARGV, i, i + 4)
  local stored, word = redis.call('HGET', schedules, name) or '', 'ok'
  if stored ~= expected then
    word = 'stale'
  elseif after ~= '' and is_unfinished(after) then
    word = 'refused'
  else
    accepted[#accepted + 1] = i
    if id ~= '' then ids[#ids + 1] = id end
  end
  answer[#answer + 1] = word
  answer[#answer + 1] = word == 'stale' and stored or ''
end
if #accepted == 0 then return answer end

-- At maxmemory, Redis decides by the first write: new jobs are refused, but a schedule can still be paused.
if #ids > 0 then add(meta, 'enqueued', #ids) else redis.call('HDEL', meta, '') end
local stamp = '{"t":' .. whole(due_ms(clock())) .. ','
for _, i in ipairs(accepted) do
  local name, _, record, _, id, row, level = unpack(ARGV, i, i + 6)
  if record == '' then redis.call('HDEL', schedules, name) else redis.call('HSET', schedules, name, record) end
  if id ~= '' then
    redis.call('HSET', rows, id, stamp .. row)
    if level ~= '0' then redis.call('HSET', priority, id, level) end
  end
end
if #ids > 0 then
  ready(pending, prioritized, priority, meta, ids)
  hint(wake, 8)
end
return answer
