-- Stores new jobs, once per idempotency key.
--
-- ARGV  1    the call's sequence number in its stream, whose last number is in K.mark; or minus its position in a
--            set of calls that arrive in any order, for which K.mark has one character each
--       2    how long the stream is remembered, in ms
--       3    '', or JSON with the fields that `insert.plan` lists, and
--              forwarded  the jobs come from a spool
--              accepted   the jobs continue accepted work, so a full server takes them
--       4..  each job's id, body and options
--
-- Returns {'ok', known, duplicates, cancelled, foreign} as `insert.plan` describes them, or {'ok'} if all are empty. A
-- repeated call gets {'again', {}, duplicates, {}, {}}. The refusals are {'late', position}, {'full', pending jobs},
-- {'over', batch} and {'damaged', batch}.
local insert = require('insert')

local sequence, keep_ms, call = ARGV[1], ARGV[2], ARGV[3] == '' and {} or cjson.decode(ARGV[3])
local seen, number, updated = redis.call('GET', K.mark), tonumber(sequence), sequence
local is_repeated
if number >= 0 then
  is_repeated = (require('numbers').parse(seen) or -1) >= number
else
  local position = -number
  seen = (seen or '') .. string.rep('-', position - #(seen or ''))
  is_repeated = string.sub(seen, position, position) == 'x'
  updated = string.sub(seen, 1, position - 1) .. 'x' .. string.sub(seen, position + 1)
end
if is_repeated then
  -- Only a call with options has `remember_ms`, and only such a call can have duplicates.
  return {'again', {}, call.remember_ms and require('duplicates').read(sequence) or {}, {}, {}}
end

local plan, refusal = insert.plan(ARGV, 4, call)
if not plan then return refusal end

if call.accepted then require('meta').allow_writes() end
local count = insert.apply(plan)
redis.call('SET', K.mark, updated, 'PX', keep_ms)
if call.forwarded then require('meta').add('forwarded', count) end
if plan.duplicates and #plan.duplicates > 0 then
  require('duplicates').save(sequence, plan.duplicates, keep_ms)
  return {'ok', plan.known, plan.duplicates, plan.cancelled, plan.foreign}
end
return #plan.known > 0 and {'ok', plan.known, {}, plan.cancelled or {}, plan.foreign or {}} or {'ok'}
