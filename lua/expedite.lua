-- expedite: delayed -> pending before the job is due. A job that waits for a limiter keeps its place there.
--
-- KEYS  1 rows         HASH    id -> serialized job, possibly preceded by its note
--       2 notes        HASH    id -> attempt metadata and errors
--       3 priority     HASH    id -> priority, if not 0
--       4 pending      LIST    ready jobs with priority 0
--       5 prioritized  ZSET    other ready jobs
--       6 delayed      ZSET    due time and sequence
--       7 meta         HASH    totals
--       8 wake         LIST    notifications
--       9 passes       HASH    id -> the permits that it holds, or the limiter that it waits for
-- ARGV  1.. id
--
-- Returns for each job: ok | parked | refused | unknown
--! include clock
--! include whole
--! include hint
--! include note
--! include ready
--! include pass
local rows, notes, priority, pending, prioritized, delayed, meta, wake, passes = unpack(KEYS, 1, 9)
local k, now = {rows = rows, notes = notes, passes = passes}, due_ms(clock())

-- Lag counts from the later of the row's scheduled time and the note's retry time, so neither may be in the future.
local function ready_now(id)
  local found = notes_of(k, {id})
  if found[1].since > now then
    found[1].since = now
    put_notes(k, {id}, found)
  end
  local row = redis.call('HGET', rows, id)
  local _, note_end = string.find(row, '\n\n', 1, true)
  local from, at, to = string.match(row, '^{"t":%d+,"at":()(%d+)()', (note_end or 0) + 1)
  if at and tonumber(at) > now then
    redis.call('HSET', rows, id, string.sub(row, 1, from - 1) .. whole(now) .. string.sub(row, to))
  end
end

--! check all
local words, moved = {}, {}
for n, id in ipairs(ARGV) do
  local pass = pass_of(k, id)
  if redis.call('HEXISTS', rows, id) == 0 then
    words[n] = 'unknown'
  elseif not redis.call('ZSCORE', delayed, id) then
    words[n] = 'refused'
  elseif pass and pass.flag == 'w' then
    words[n] = 'parked'
  else
    redis.call('ZREM', delayed, id)
    ready_now(id)
    words[n], moved[#moved + 1] = 'ok', id
  end
end
if #moved > 0 then
  ready(pending, prioritized, priority, meta, moved)
  add(meta, 'promoted', #moved)
  hint(wake, 8)
end
return words
