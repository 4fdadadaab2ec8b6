-- expire: pending, delayed -> dead, for jobs whose deadline has passed.
--
-- KEYS  1 rows         HASH    id -> serialized job
--       2 notes        HASH    id -> attempt metadata and errors
--       3 pending      LIST    ready jobs
--       4 prioritized  ZSET    ready jobs with a priority
--       5 delayed      ZSET    id -> due time
--       6 dead         ZSET    id -> time of death
--       7 meta         HASH    totals
--       8 wake         LIST    notifications
--       9 batched      HASH    id -> its batch
--      10 batches      HASH    batch records
--      11 batch_ends   ZSET    batch -> its end
--      12 traces       HASH    text that errors share
--      13 passes       HASH    id -> its permits, or the limiter that it waits for
--      14 waiters      ZSET    jobs that wait for a limiter
-- ARGV  1 error        the entry for the jobs' error history
--       2 recheck      ms until a skipped job is reported again
--       3 budget       how many entries of `pending` may be scanned
--       4.. id
--
-- Returns for each job: ok | refused
--! include clock
--! include whole
--! include hint
--! include note
--! include delay
--! include ends
--! include batch
--! include failed
--! include pass
--! include policy
local k = {
  rows = KEYS[1], notes = KEYS[2], pending = KEYS[3], prioritized = KEYS[4], delayed = KEYS[5], dead = KEYS[6],
  meta = KEYS[7], wake = KEYS[8], batched = KEYS[9], batches = KEYS[10], batch_ends = KEYS[11], traces = KEYS[12],
  passes = KEYS[13], waiters = KEYS[14],
}

-- LREM scans from the head, where most overdue jobs are. Any other job is charged the length of the whole list.
local budget, head = tonumber(ARGV[3]), nil
local function remove_waiting(id)
  if redis.call('ZREM', k.delayed, id) == 1 or redis.call('ZREM', k.prioritized, id) == 1 then return true end
  if not head then
    head = {}
    for _, first in ipairs(redis.call('LRANGE', k.pending, 0, 999)) do head[first] = true end
  end
  if not head[id] then
    if budget <= 0 then return false end
    budget = budget - redis.call('LLEN', k.pending)
  end
  return redis.call('LREM', k.pending, 1, id) == 1
end

--! check all
local us = clock()
local now, words, died = due_ms(us), {}, {}
for n = 4, #ARGV do
  local id, word = ARGV[n], 'refused'
  local p = not has_ended(id) and stored_policy(id)
  redis.call('ZREM', DEADLINES_KEY, id) -- a first write that is allowed at maxmemory
  if p and not is_overdue(p, now) then
    index_deadline(id, p)
  elseif p and remove_waiting(id) then
    local note = notes_of(k, {id})[1]
    add_error(note, ARGV[1])
    to_dead(k, id, note, 'expired', us)
    died[#died + 1], word = id, 'ok'
  elseif p then
    redis.call('ZADD', DEADLINES_KEY, whole(now + tonumber(ARGV[2])), id)
  end
  words[#words + 1] = word
end
drop_passes(k, died)
all_dead(k, died, us)
return words
