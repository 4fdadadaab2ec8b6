-- Adds entries to the journal of an active job, if the claim is current. A resent call adds them again, which is harmless.
--
-- ARGV  the job's id, its token, 1 if these may be the attempt's first entries or 2 if the job also compensates, and
--       the entries
--
-- Returns {'ok', the journal's length, the time} or {'stale'}.
local steps = require('steps')
local id, token = ARGV[1], ARGV[2]

-- See batchq/core/formats/steps.py.
local CANCEL = '{"kind":"signal","name":"","key":""}\n'

if require('claims').verify({id}, {token})[1] ~= 'ok' then return {'stale'} end

-- The job has made progress, so this becomes its first attempt.
local function reset_attempts()
  local notes = require('notes')
  local found = notes.read({id})
  local note = found[1]
  if token - note.forgiven > 1 or note.crashes + note.lost > 0 then
    note.forgiven, note.crashes, note.lost = token - 1, 0, 0
    notes.write({id}, found)
  end
end

-- A job that was cancelled before it had saved a step now has one to compensate.
local function take_cancellation()
  local notes = require('notes')
  local found = notes.read({id})
  if not found[1].cancel then return false end
  found[1].cancel = false
  notes.write({id}, found)
  require('meta').add('marks', -1)
  return true
end

require('meta').allow_writes()
if ARGV[3] ~= '0' then
  check_types(K.checkpoints)
  require('notes').check()
  steps.mark(id, require('rows').read(id), ARGV[3] == '2')
  if token ~= '1' then reset_attempts() end
end
local length
for n = 4, #ARGV do length = steps.append(id, ARGV[n]) end
if ARGV[3] == '2' and take_cancellation() then length = steps.append(id, CANCEL) end
return {'ok', length, require('clock').ms}
