-- Adds a signal to the journal of an unfinished job, and makes the job ready if it waits for that signal.
--
-- ARGV  the job's id; the signal's name, key and entry; and the limits of the signals' number and total size.
--       The end of a child has no key.
--
-- Returns {'ok', the journal's length, the time}, {'known'}, {'finished'}, {'unknown'} or {'refused'} beyond a limit.
local replies = require('replies')
if replies.earlier then return replies.earlier end

local delayed, early, rows, steps = require('delayed'), require('early'), require('rows'), require('steps')
local id, name, key, entry, max_signals, max_bytes = unpack(ARGV)

local row = rows.read(id)
if row == '' then
  local has_key, has_id = unpack(redis.call('ZMSCORE', K.given, id .. '\n' .. key, id))
  return replies.save({has_key and 'known' or has_id and 'finished' or 'unknown'})
end
local has_journal, size, keys = not require('record').as_durable(row), 0, ''
if has_journal then size, keys = steps.signals(id) end
if key ~= '' then
  if string.find(keys, key, 1, true) then return replies.save({'known'}) end
  if rows.has_ended(id) then return replies.save({'finished'}) end
  if #keys / (#key + 1) >= max_signals + 0 or size + #entry > max_bytes + 0 then return replies.save({'refused'}) end
end

early.check()
local is_awaited = has_journal and delayed.due_ms(id) and steps.is_suspended(id, name)
check_types(K.checkpoints)
-- Waiting jobs may be what fills the server, and only their signals end them.
require('meta').allow_writes()
steps.mark(id, row)
if key ~= '' then steps.set_signals(id, size + #entry, keys .. ' ' .. key) end
local length = steps.append(id, entry)
if is_awaited then
  early.remove({id})
  early.push({id})
end
return replies.save({'ok', length, require('clock').ms})
