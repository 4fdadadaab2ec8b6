-- Divides a queue's workflow events among its masters. A new event goes to the first master that polls, and the others
-- leave it alone for a moment. After that, any master may apply it, so nobody waits long for one that is slow or gone.
--
-- Time is cut into periods, and an event is left alone in the period of its first poll and in the next. `handouts` in
-- `meta` has the number of a period, and the last event that was handed out before the previous period, before that
-- period, and so far.
local clock = require('clock')
local handouts = {}

local PERIOD_MS = 450
-- batchq/core/formats/workflows.py has the same number.
local LEFT_MS = 2 * PERIOD_MS

local function read()
  local text = redis.call('HGET', K.meta, 'handouts') or ''
  local period, before_previous, before, last = string.match(text, '^(%d+) (%d+) (%d+) (%d+)$')
  before_previous, before, last = tonumber(before_previous), tonumber(before), tonumber(last) or 0
  local now = math.floor(clock.ms / PERIOD_MS)
  if tonumber(period) == now then return {period = now, old = before_previous, before = before, last = last} end
  if tonumber(period) == now - 1 then return {period = now, old = before, before = last, last = last} end
  return {period = now, old = last, before = last, last = last}
end

-- One poll gets the events of at most this many workflows, so that its master can finish before the others join in.
local MAX_TARGETS = 128

local state, targets, target_count = nil, {}, 0

-- Counts an event towards this poll's share, and returns whether that is now complete.
function handouts.fills_share(entry)
  local target = string.match(entry, '^%S+ %S+ (%S+)') or ''
  if not targets[target] then targets[target], target_count = true, target_count + 1 end
  return target_count >= MAX_TARGETS
end

-- If another poll has just got this event, returns the number of the last event that was handed out.
function handouts.end_of_recent(number)
  state = state or read()
  return number > state.old and number <= state.last and state.last or nil
end

-- Records that the events up to this number have been handed out. An event counts only once, so that a master which
-- keeps failing cannot keep it from the others.
function handouts.record(number)
  state = state or read()
  if number <= state.last then return end
  require('meta').allow_writes()
  redis.call('HSET', K.meta, 'handouts', string.format('%d %d %d %d', state.period, state.old, state.before, number))
end

-- A workflow is also due while a process advances it, in case that process dies. Its score in `workflow_due` then ends
-- in .5, which tells it from a workflow that is due for an audit or for deletion, and that nobody is working on.
function handouts.score_in_progress()
  return string.format('%d.5', clock.ms - 1)
end

-- Returns whether a process has only just begun to advance the workflow that has this score.
function handouts.has_just_begun(score)
  return score % 1 == 0.5 and math.ceil(score) > clock.ms - LEFT_MS
end

return handouts
