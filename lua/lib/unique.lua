-- The index of unique keys, and the order of debounced calls. docs/unique.md describes the behavior.
--
--   unique     'k<key>' -> the job that last took the key, and 'j<id>' -> the key that this job took
--   debounced  key -> when the newest call that has started was made
--
-- A 0.1.0 worker ends jobs without updating the index, so an entry is checked against its job before it is used.
local unique = {}

function unique.check()
  check_types(K.unique, K.debounced)
end

-- Returns the id of the job that last took each key, or false.
function unique.last_takers(keys)
  local fields = {}
  for i, key in ipairs(keys) do fields[i] = 'k' .. key end
  return redis.call('HMGET', K.unique, unpack(fields))
end

-- Returns the key that each job took, or false.
function unique.keys_of(ids)
  local fields = {}
  for i, id in ipairs(ids) do fields[i] = 'j' .. id end
  return redis.call('HMGET', K.unique, unpack(fields))
end

function unique.take(keys, ids)
  local by_key, by_id = {}, {}
  for i, key in ipairs(keys) do
    by_key[2 * i - 1], by_key[2 * i] = 'k' .. key, ids[i]
    by_id[2 * i - 1], by_id[2 * i] = 'j' .. ids[i], key
  end
  redis.call('HSET', K.unique, unpack(by_key))
  redis.call('HSET', K.unique, unpack(by_id))
end

function unique.release(ids)
  local keys, owners, fields = {}, {}, {}
  for i, key in ipairs(unique.keys_of(ids)) do
    if key then keys[#keys + 1], owners[#owners + 1], fields[#fields + 1] = key, ids[i], 'j' .. ids[i] end
  end
  if #keys == 0 then return end
  for i, id in ipairs(unique.last_takers(keys)) do
    if id == owners[i] then fields[#fields + 1] = 'k' .. keys[i] end
  end
  redis.call('HDEL', K.unique, unpack(fields))
end

local function policy_of(id)
  return require('record').stored_policy(require('rows').read(id))
end

-- Frees the key of a job that lives on. A debounced job holds none once it is claimed, but needs its entry for ordering.
function unique.give_up(id)
  local policy = policy_of(id)
  if policy and not policy.start then unique.release({id}) end
end

-- Returns whether a job is known not to start before its deadline.
local function misses_deadline(id, token, deadline_ms, is_waiting)
  local due_ms, now_ms = require('delayed').due_ms(id), require('clock').ms
  if is_waiting then return deadline_ms <= now_ms end
  -- A job that was claimed and is not delayed may be running, and then its deadline no longer applies.
  if not due_ms then return not token and deadline_ms <= now_ms end
  -- A signal can resume a suspended job before its due time.
  local is_suspended = token and require('steps').is_suspended(id)
  return deadline_ms <= (is_suspended and now_ms or math.max(due_ms, now_ms))
end

-- Describes the job that last took a key, or returns nil if that job has ended.
--   holds_key    a call that is not debounced is its duplicate
--   replaceable  it has not started, so a debounced call can give it new arguments
-- A job that is known not to run again is neither.
function unique.describe(id, key)
  local policy = policy_of(id)
  if not policy or policy.key ~= key or require('rows').has_ended(id) then return nil end
  local job = {id = id, called = policy.called}
  local token = redis.call('HGET', K.attempts, id)
  local is_waiting = token and require('permits').is_waiting(id, token)
  local note = token and require('notes').read({id})[1]
  if note and note.cancel then return job end
  if policy.deadline and misses_deadline(id, token, policy.deadline, is_waiting) then return job end
  job.holds_key = not (token and policy.start)
  job.replaceable = not token
    or is_waiting and note.forgiven == tonumber(token) and redis.call('HEXISTS', K.checkpoints, id) == 0
  return job
end

-- Returns when the newest debounced call of this key that has started was made, or nil.
function unique.last_started(key)
  return tonumber(redis.call('ZSCORE', K.debounced, key))
end

-- Maps the ids of debounced jobs to {key, called, taker}. `taker` last took the key, and is false if it has ended.
local function debounced_jobs(ids)
  local jobs = {}
  for i, key in ipairs(unique.keys_of(ids)) do
    local policy = key and policy_of(ids[i])
    if policy and policy.debounce and policy.key == key then
      jobs[ids[i]] = {key = key, called = policy.called or 0, taker = redis.call('HGET', K.unique, 'k' .. key)}
    end
  end
  return jobs
end

-- Returns the set of debounced jobs whose key a newer call has taken. They must not wait for another attempt.
function unique.replaced(ids)
  local replaced = {}
  for id, job in pairs(debounced_jobs(ids)) do replaced[id] = job.taker ~= id end
  return replaced
end

-- Returns two functions of a job's id, for admission. The first tells whether a newer call has started or ended, and
-- the second records that the job starts. A newer call that still waits does not stop the job, or a key that is called
-- constantly would never run.
function unique.start_order(ids)
  local jobs = debounced_jobs(ids)
  local function is_superseded(id)
    local job = jobs[id]
    if not job then return false end
    local started_ms = unique.last_started(job.key) or -1
    -- An older call can take a key that a cancelled job has freed. A time in the future says nothing about order.
    if job.taker == id then return job.called < started_ms and started_ms <= require('clock').ms end
    return not job.taker or started_ms >= job.called
  end
  local function record_start(id)
    local job = jobs[id]
    if job then redis.call('ZADD', K.debounced, require('numbers').format(job.called), job.key) end
  end
  return is_superseded, record_start
end

return unique
