-- The stored text of a job, called its row. batchq/core/formats/record.py is the counterpart in Python.
--
--   {"t":<enqueued>,"at":<due>,"policy":{...},"job":"<handler>!expires",...}
--
-- Producers send the body, which starts after the store's times. Arguments are never parsed here.
local record = {}

local EXPIRES, DURABLE = '!expires', '!durable'

-- Returns the text that goes before a body.
function record.head(enqueued_ms, due_ms)
  if due_ms then return string.format('{"t":%d,"at":%d,', enqueued_ms, due_ms) end
  return string.format('{"t":%d,', enqueued_ms)
end

-- Returns the enqueue time, the due time if there is one, and the position of the body. All are nil for a damaged row.
function record.times(row)
  local enqueued, position = string.match(row, '^{"t":(%d+),()')
  if not enqueued then return nil end
  local due, after = string.match(row, '^"at":(%d+),()', position)
  return tonumber(enqueued), require('numbers').parse(due), after or position
end

function record.with_due_time(row, due_ms)
  local enqueued_ms, _, position = record.times(row)
  return record.head(enqueued_ms, due_ms) .. string.sub(row, position)
end

local function is_name(value)
  return type(value) == 'string' and value ~= '' and not string.find(value, '[%z\1-\31]')
end

-- Returns the valid fields of the policy at `position`, or nil. docs/internals/redis-layout.md describes them.
-- `deadline` is set only while it applies.
function record.policy(text, position)
  local key = string.match(text, '^"policy":{"key":"([^"\\]*)"},', position)
  if key then return {key = key} end
  local json, name = string.match(text, '^"policy":({[^}]*}),"job":"([^"]*)"', position)
  local is_valid, fields = pcall(cjson.decode, json)
  if not is_valid then return nil end
  local policy = {key = type(fields.key) == 'string' and fields.key or nil, start = fields.start == true}
  if is_name(fields.group) then
    local weight = fields.weight
    policy.group = fields.group
    policy.weight = type(weight) == 'number' and weight >= 1 and weight <= 100 and weight % 1 == 0 and weight or nil
  end
  if is_name(fields.sequence) then policy.sequence, policy.halt = fields.sequence, fields.halt == true end
  for _, field in ipairs({'debounce', 'max_wait', 'ttl', 'deadline', 'since', 'called'}) do
    local value = fields[field]
    if type(value) == 'number' and value >= 0 and value < 1e14 then policy[field] = value end
  end
  if string.sub(name, -#EXPIRES) ~= EXPIRES then policy.ttl, policy.deadline = nil, nil end
  return policy
end

function record.stored_policy(row)
  local _, _, position = record.times(row)
  return position and record.policy(row, position)
end

function record.with_policy_time(body, field, ms)
  local close = string.find(body, '}', 1, true)
  return string.format('%s,"%s":%d', string.sub(body, 1, close - 1), field, ms) .. string.sub(body, close)
end

-- Returns nil if no deadline applies. This does not rely on the policy's position, which 0.1.0 forwarders change.
function record.without_deadline(row)
  local name, after = string.match(row, '"job":"([^"]*)()')
  if not name or string.sub(name, -#EXPIRES) ~= EXPIRES then return nil end
  return string.sub(row, 1, after - #EXPIRES - 1) .. string.sub(row, after)
end

-- Returns nil if the job is already marked as durable.
function record.as_durable(row)
  local after = string.match(row, '"job":"[^"!]*()')
  if not after or string.sub(row, after, after + #DURABLE - 1) == DURABLE then return nil end
  return string.sub(row, 1, after - 1) .. DURABLE .. string.sub(row, after)
end

-- Completes the body of a batch callback with the batch's counts. Also returns its queue, if it names one, and the
-- body without that field.
function record.callback(start, batch)
  local body = start .. string.format(
    ',"total":%d,"completed":%d,"dead":%d,"cancelled":%d}]}', batch.total, batch.completed, batch.dead, batch.cancelled
  )
  return body, string.match(body, '^"to":"([^"]+)",(.*)$')
end

return record
