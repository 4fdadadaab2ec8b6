-- Makes delayed jobs ready before they are due. A job that waits for a limiter or its sequence keeps its position there.
--
-- ARGV  the entry for the journal of a suspended job or '' to refuse such jobs, and the jobs' ids. A restart entry is
--       for every job.
--
-- Returns a code per job: 'ok', 'parked', 'refused' or 'unknown'.
local replies = require('replies')
if replies.earlier then return replies.earlier end

local delayed, early, permits = require('delayed'), require('early'), require('permits')
local rows, steps = require('rows'), require('steps')

early.check()
check_types(K.passes, K.checkpoints, K.attempts)

local is_restart = string.find(ARGV[1], '^{"kind":"restart"')
local codes, moved, is_moved, journaled = {}, {}, {}, {}
for n = 1, #ARGV - 1 do
  local id = ARGV[n + 1]
  local permit, is_suspended = permits.read(id), steps.is_suspended(id)
  if not rows.exists(id) then
    codes[n] = 'unknown'
  elseif is_moved[id] or not delayed.due_ms(id) then
    codes[n] = delayed.is_blocked(id) and 'parked' or 'refused'
  elseif permit and permit.state == 'waiting' then
    codes[n] = 'parked'
  elseif ARGV[1] == '' and is_suspended then
    codes[n] = 'refused'
  else
    if is_restart or is_suspended then journaled[#journaled + 1] = id end
    codes[n], moved[#moved + 1], is_moved[id] = 'ok', id, true
  end
end
early.remove(moved)
for _, id in ipairs(journaled) do steps.append(id, ARGV[1]) end
early.push(moved)
return replies.save(codes)
