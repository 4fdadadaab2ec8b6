-- Limits that replace those in the code. batchq/core/storage/overrides.py describes them.
--
--   overrides      name -> <limit> <rate> <period> <until> <code's limit> <rate> <period>, and then one tag per line
--   override_ends  name -> when the override ends, if it does
--   meta           'overridden' is a JSON object with the number of overrides that have each tag. Claims return it.
local clock, numbers = require('clock'), require('numbers')
local overrides = {}

local PATTERN = '^(%d+) (%d+) (%d+) (%d+) (%d+ %d+ %d+)(\n.+)$'

local has_any

-- The first call also checks the key's type.
function overrides.exist()
  if has_any == nil then
    has_any = redis.call('EXISTS', K.overrides) == 1
    if has_any then check_types(K.overrides) end
  end
  return has_any
end

-- Returns nil if the limiter has no override, or if that has ended or is damaged.
function overrides.get(name)
  local text = overrides.exist() and redis.call('HGET', K.overrides, name)
  local limit, rate, period_ms, until_ms, code, tags = string.match(text or '', PATTERN)
  if not limit or until_ms + 0 > 0 and until_ms + 0 <= clock.ms then return nil end
  return {
    limit = limit + 0, rate = rate + 0, period_ms = period_ms + 0, until_ms = until_ms + 0, code = code, tags = tags,
  }
end

-- Keeps the code's values for listings, because an idle limiter has no state.
function overrides.note_code(name, one, limits)
  local code = string.format('%d %d %d', limits.limit, limits.rate, limits.period_ms)
  if code == one.code then return end
  one.code = code
  local values = string.format('%d %d %d %d ', one.limit, one.rate, one.period_ms, one.until_ms)
  redis.call('HSET', K.overrides, name, values .. code .. one.tags)
end

local function count_tags(counts, record, step)
  for tag in string.gmatch(record or '', '\n([^\n]+)') do
    local count = (tonumber(counts[tag]) or 0) + step
    counts[tag] = count > 0 and count or nil
  end
end

-- Stores a record, or deletes it if `record` is nil. `until_ms` is 0 if it has no end.
function overrides.replace(name, record, until_ms)
  local is_valid, counts = pcall(cjson.decode, redis.call('HGET', K.meta, 'overridden') or '{}')
  if not is_valid or type(counts) ~= 'table' then counts = {} end
  count_tags(counts, redis.call('HGET', K.overrides, name), -1)
  count_tags(counts, record, 1)
  redis.call('ZREM', K.override_ends, name)
  if record then redis.call('HSET', K.overrides, name, record) else redis.call('HDEL', K.overrides, name) end
  if until_ms > 0 then redis.call('ZADD', K.override_ends, numbers.format(until_ms), name) end
  has_any = nil
  if next(counts) and overrides.exist() then
    redis.call('HSET', K.meta, 'overridden', cjson.encode(counts))
  else
    redis.call('HDEL', K.meta, 'overridden')
  end
end

-- Returns the names of up to `count` limiters whose overrides have ended.
function overrides.ended(count)
  return redis.call('ZRANGEBYSCORE', K.override_ends, '-inf', numbers.format(clock.ms), 'LIMIT', 0, count)
end

return overrides
