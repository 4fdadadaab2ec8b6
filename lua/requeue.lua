-- Makes dead or retained jobs ready again, with new attempt budgets and no deadline. Their tokens keep growing.
-- A waiting job with new arguments only gets those.
--
-- ARGV  the journal entry that discards all steps, and for each job: its id; to replace its arguments, the SHA-1 of its
--       row and a new row, or else '' and ''; a journal entry that says where it restarts, or ''; and the token
--       with which it was seen pending, or ''
--
-- Returns for each job 'ok', 'refused', 'unknown', 'superseded', or {the id of the job that holds its unique key}.
local replies = require('replies')
if replies.earlier then return replies.earlier end

local batches, clock, finish, meta = require('batches'), require('clock'), require('finish'), require('meta')
local notes, numbers, ready, record = require('notes'), require('numbers'), require('ready'), require('record')
local rows, steps, unique = require('rows'), require('steps'), require('unique')

-- Gives a job its unique key again. Returns the job's result if another call of that key prevents it from running.
local function retake_key(id, policy)
  local taker_id = unique.last_takers({policy.key})[1]
  local taker = taker_id and unique.describe(taker_id, policy.key)
  if taker and (taker.holds_key or policy.debounce) then
    -- The holder may be waiting for this job, and their sequence keeps them from overlapping. It keeps the key.
    if policy.halt and require('sequences').halts(id, taker_id) then return nil end
    return {taker_id}
  end
  if policy.debounce and (unique.last_started(policy.key) or 0) > (policy.called or math.huge) then return 'superseded' end
  unique.take({policy.key}, {id})
end

-- Only a release before 0.7.0 has no handler for a pack, and it counts the dead pack as one job.
local had_no_handler = {}

local function reset(id, row, edited)
  local token = redis.call('HGET', K.attempts, id)
  if token and not numbers.parse(token) then redis.call('HDEL', K.attempts, id) end
  local found = notes.read({id})
  local note = found[1]
  had_no_handler[id] = note.reason == 'no_handler'
  note.forgiven, note.crashes, note.lost = numbers.parse(token) or 0, 0, 0
  note.cancel, note.reason, note.since = false, false, clock.ms
  notes.write({id}, found)
  redis.call('HDEL', K.results, id)
  redis.call('ZREM', K.deadlines, id)
  local changed = edited and (record.without_deadline(edited) or edited) or record.without_deadline(row)
  -- A job that expired while it was suspended is no longer due in the future.
  local _, due_ms = record.times(changed or row)
  if due_ms and due_ms > clock.ms and not record.as_durable(row) then
    changed = record.with_due_time(changed or row, clock.ms)
  end
  if changed then rows.replace(id, changed) end
end

local requeued, previous, missing = {}, {dead = {}, completed = {}}, {}

-- A job that has kept the token with which it was pending has not been claimed since.
local function is_waiting(id, pending_token)
  if not rows.exists(id) or rows.has_ended(id) then return false end
  return redis.call('ZSCORE', K.delayed, id) or (redis.call('HGET', K.attempts, id) or '0') == pending_token
end

local function requeue(id, digest, edited, restart, pending_token)
  local keeps_waiting = edited and is_waiting(id, pending_token)
  if not keeps_waiting and not rows.has_ended(id) then return rows.exists(id) and 'refused' or 'unknown' end
  local row = rows.read(id)
  if edited and redis.sha1hex(row) ~= digest then return 'refused' end
  if keeps_waiting then
    rows.replace(id, edited)
    redis.call('HDEL', K.checkpoints, id)
    return 'ok'
  end
  local policy = record.stored_policy(row) or {}
  local refused = policy.key and retake_key(id, policy)
  if refused then return refused end
  local state = redis.call('ZREM', K.dead, id) == 1 and 'dead' or 'completed'
  redis.call('ZREM', K.completed, id)
  if not rows.exists(id) then
    -- The row was evicted or deleted manually, so there is nothing to run.
    missing[#missing + 1] = id
    return 'unknown'
  end
  reset(id, row, edited)
  -- A completed or edited job starts from the beginning, and a dead one from its checkpoint.
  if state == 'completed' or edited then redis.call('HDEL', K.checkpoints, id) end
  if not record.as_durable(row) then
    if state == 'completed' and not restart then
      steps.delete({id})
      restart = ARGV[1]
    end
    if restart then steps.append(id, restart) end
  end
  table.insert(previous[state], id)
  requeued[#requeued + 1] = id
  return 'ok'
end

local in_use = finish.check()
finish.check_retained()
ready.check()
unique.check()
check_types(K.attempts, K.delayed)

meta.allow_writes()
local results = {}
for n = 2, #ARGV, 5 do
  local id, digest, edited, restart, pending_token = unpack(ARGV, n, n + 4)
  results[#results + 1] = requeue(id, digest, edited ~= '' and edited, restart ~= '' and restart, pending_token)
end
finish.delete(missing)
if in_use[K.batched] then
  batches.count(previous.dead, 'dead', nil, nil, had_no_handler)
  batches.count(previous.completed, 'completed', nil)
end
if #requeued > 0 then
  ready.push(in_use[K.sequence_of] and require('sequences').rejoin(requeued) or requeued)
  meta.add('requeued', #requeued)
  require('notify').worker()
end
return replies.save(results)
