-- Deletes waiting jobs, and requests the cancellation of active ones. Those end as cancelled unless they complete.
-- A job that compensates gets an entry in its journal instead, and resumes if it is suspended.
--
-- ARGV  1    that entry
--       2    how many ready jobs may be scanned
--       3..  the jobs' ids
--
-- Returns a code per job: 'cancelled', 'marked', 'finished', 'unknown', or '' if the caller must send the id again.
local replies = require('replies')
if replies.earlier then return replies.earlier end

local delayed, finish, meta = require('delayed'), require('finish'), require('meta')
local notes, ready, rows = require('notes'), require('ready'), require('rows')

local function request_cancellation(id)
  local found = notes.read({id})
  if found[1].cancel then return end
  found[1].cancel = true
  notes.write({id}, found)
  meta.add('marks', 1)
end

local function request_compensation(id)
  local early, steps = require('early'), require('steps')
  if steps.length(id) == 0 or not steps.compensates(rows.read(id)) then return false end
  steps.append(id, ARGV[1])
  if delayed.due_ms(id) and steps.is_suspended(id) then
    early.remove({id})
    early.push({id})
  end
  return true
end

local has_journals = finish.check()[K.checkpoints]
finish.check_retained()
delayed.check()
ready.check()
check_types(K.attempts)

meta.allow_writes()
local ids, results, undecided = {unpack(ARGV, 3)}, {}, {}
for _, id in ipairs(ids) do
  if results[id] == nil then
    results[id] = not rows.exists(id) and 'unknown' or rows.has_ended(id) and 'finished'
      or has_journals and request_compensation(id) and 'compensates' or delayed.remove(id) and 'cancelled'
    if not results[id] then undecided[#undecided + 1] = id end
  end
end
local was_ready = ready.remove_all(undecided, tonumber(ARGV[2]))

local codes, removed = {}, {}
for n, id in ipairs(ids) do
  codes[n] = results[id] or was_ready[id] and 'cancelled' or was_ready[id] == false and 'marked' or ''
  if codes[n] == 'marked' then request_cancellation(id) end
  if codes[n] == 'compensates' then codes[n] = 'marked' end
  if codes[n] == 'cancelled' then removed[#removed + 1], results[id] = id, 'unknown' end
end
finish.discard(removed, 'cancelled')
return replies.save(codes)
