-- The journals of jobs with durable steps. batchq/core/formats/steps.py describes the entries. They are kept in `checkpoints`,
-- so that other jobs need no further key:
--
--   <id> length   the number of entries
--   <id> <n>      '<time> <entry>', counting from 1
--   <id> signals  the total size of the signals, and then their keys, separated by spaces
--   <id> waits    the token of the claim that was suspended, and the signals that resume the job, one per line
--
-- A journal counts only if its job is marked as durable. An older release deletes a job without its journal.
local clock, numbers = require('clock'), require('numbers')
local steps = {}

-- `unpack` is safe for fewer than 1,000 values.
local CHUNK = 480

-- See batchq/core/formats/record.py.
local COMPENSATES = ',"compensates":true}'

local function get(id, name)
  return redis.call('HGET', K.checkpoints, id .. ' ' .. name)
end

local function set(id, name, value)
  redis.call('HSET', K.checkpoints, id .. ' ' .. name, value)
end

function steps.length(id)
  return numbers.parse(get(id, 'length')) or 0
end

-- Returns '' for an entry that is missing.
function steps.entry(id, position)
  return get(id, position) or ''
end

-- Returns the new length.
function steps.append(id, entry)
  local length = redis.call('HINCRBY', K.checkpoints, id .. ' length', 1)
  set(id, length, numbers.format(clock.ms) .. ' ' .. entry)
  return length
end

-- Returns the keys of the jobs' signals, as '<id>\n<key>'.
function steps.delete(ids)
  local fields, keys = {}, {}
  for i, id in ipairs(ids) do fields[i] = id .. ' length' end
  for i, length in ipairs(redis.call('HMGET', K.checkpoints, unpack(fields))) do
    if length then
      local id = ids[i]
      for key in string.gmatch(get(id, 'signals') or '', ' (%S+)') do keys[#keys + 1] = id .. '\n' .. key end
      local last = numbers.parse(length) or 0
      for first = 1, last, CHUNK do
        local entries = {}
        for n = first, math.min(last, first + CHUNK - 1) do entries[#entries + 1] = id .. ' ' .. n end
        -- A damaged length must not keep the server busy.
        if redis.call('HDEL', K.checkpoints, unpack(entries)) == 0 then break end
      end
      redis.call('HDEL', K.checkpoints, fields[i], id .. ' signals', id .. ' waits')
    end
  end
  return keys
end

-- Marks a job as durable, which keeps older workers from running it.
function steps.mark(id, row, compensates)
  local marked = require('record').as_durable(row)
  if marked then steps.delete({id}) end
  if compensates and not steps.compensates(row) then marked = string.sub(marked or row, 1, -2) .. COMPENSATES end
  if marked then require('rows').replace(id, marked) end
end

function steps.compensates(row)
  return string.sub(row, -#COMPENSATES) == COMPENSATES
end

-- Returns the total size of a job's signals, and their keys with a space before each.
function steps.signals(id)
  local size, keys = string.match(get(id, 'signals') or '0', '^(%d*)(.*)$')
  return tonumber(size) or 0, keys
end

function steps.set_signals(id, size, keys)
  set(id, 'signals', numbers.format(size) .. keys)
end

-- Records a suspension, and returns the job's due time.
function steps.suspend(id, suspension)
  set(id, 'waits', suspension.waits)
  local _, keys = steps.signals(id)
  local has_new_signal = suspension.last_signal and suspension.last_signal ~= string.sub(keys, -16)
    or (suspension.length or 0) > 0 and steps.length(id) > suspension.length
  return has_new_signal and clock.ms or math.max(clock.ms, suspension.until_ms)
end

-- Makes a suspended job's times count from when it resumes: its wait for a worker, its grace for an unknown handler, and
-- a breaker's time to give up. Call this after its note is written.
function steps.restart_times(id, due_ms, keeps_deadline)
  local record, rows = require('record'), require('rows')
  local row = rows.read(id)
  if not keeps_deadline then row = record.without_deadline(row) or row end
  if record.times(row) then rows.replace(id, record.with_due_time(row, due_ms)) end
  if not record.without_deadline(row) then redis.call('ZREM', K.deadlines, id) end
end

-- Returns whether a delayed job is suspended and, if a signal is given, waits for it.
function steps.is_suspended(id, signal)
  local waits = get(id, 'waits')
  if not waits or string.match(waits, '^%d+') ~= redis.call('HGET', K.attempts, id) then return false end
  return not signal or string.find(waits, '\n' .. signal .. '\n', 1, true) ~= nil
end

-- Takes jobs that were delayed. Returns those that were not suspended, and those that were.
function steps.split_resumed(ids)
  local fields, resumed, others = {}, {}, {}
  for i, id in ipairs(ids) do fields[i] = id .. ' waits' end
  for i, waits in ipairs(#ids > 0 and redis.call('HMGET', K.checkpoints, unpack(fields)) or {}) do
    table.insert(waits and steps.is_suspended(ids[i]) and resumed or others, ids[i])
  end
  return others, resumed
end

-- Returns whether a claimed job has been suspended, and has not failed since. That is certain if its previous claim was
-- the suspended one, or if none of its failures count.
function steps.has_resumed(id, token)
  local waits = get(id, 'waits')
  if not waits then return false end
  return tonumber(string.match(waits, '^%d+') or '') == token - 1 or token - require('notes').read({id})[1].forgiven == 1
end

-- Stores the journal of a job from another store.
function steps.restore(id, journal)
  steps.delete({id})
  for position, entry in ipairs(journal.entries) do set(id, position, entry) end
  set(id, 'length', #journal.entries)
  if journal.signals ~= '' then set(id, 'signals', journal.signals) end
  if journal.waits ~= '' then set(id, 'waits', journal.waits) end
end

-- Gives a job the row and the journal of its next run. See `Continuation` in batchq/core/formats/steps.py.
function steps.continue(id, continuation)
  local entries, size, _, keys = {}, 0, steps.signals(id)
  for i, entry in ipairs(continuation.entries) do entries[i] = entry end
  for position = continuation.length + 1, steps.length(id) do
    local entry = steps.entry(id, position)
    if string.find(entry, '^%d+ {"kind":"signal"') then entries[#entries + 1] = entry end
  end
  for _, entry in ipairs(entries) do size = size + #entry end
  steps.restore(id, {entries = entries, signals = numbers.format(size) .. string.sub(keys, -17 * continuation.kept_keys), waits = ''})
  redis.call('HDEL', K.checkpoints, id)
  require('rows').replace(id, continuation.row)
end

return steps
