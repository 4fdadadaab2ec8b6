-- The history of attempts. batchq/core/reporting/history.py describes its chunks, their names and their streams.
--
--   runs       hash        name -> chunk
--   run_names  sorted set  the names, all with score 0, so that each stream's are adjacent and ordered by time
--   run_sizes  sorted set  stream -> its bytes, and '' -> minus the total
--   run_gaps   sorted set  stream -> the time of its newest chunk that was deleted
local runs = {}

-- The most chunks that one step deletes, and the most steps in one call.
local STEP, MAX_STEPS = 100, 10

local function size_of(name)
  return tonumber(string.match(name, '^.* (%d+)$')) or 0
end

-- Returns the new total.
local function add_bytes(stream, bytes)
  local size = tonumber(redis.call('ZADD', K.run_sizes, 'INCR', bytes, stream))
  if size <= 0 then redis.call('ZREM', K.run_sizes, stream) end
  return -tonumber(redis.call('ZADD', K.run_sizes, 'INCR', -bytes, ''))
end

-- Deletes the oldest chunks of a stream that sort before `stop`, until they add up to `bytes`. Returns their number
-- and size.
local function delete_oldest(stream, stop, bytes)
  local names, freed = {}, 0
  for _, name in ipairs(redis.call('ZRANGEBYLEX', K.run_names, '[' .. stream .. ' ', '(' .. stop, 'LIMIT', 0, STEP)) do
    if freed >= bytes then break end
    names[#names + 1], freed = name, freed + size_of(name)
  end
  if #names > 0 then
    redis.call('HDEL', K.runs, unpack(names))
    redis.call('ZREM', K.run_names, unpack(names))
    redis.pcall('ZADD', K.run_gaps, 'GT', string.match(names[#names], '^%S+ %S+ (%d+)') or 0, stream)
  end
  return #names, freed
end

-- Takes from the largest stream, so that a busy handler cannot erase a rare one's runs. Returns whether it is done.
local function shrink(total, max_bytes)
  for _ = 1, MAX_STEPS do
    if total <= max_bytes then return true end
    local largest = redis.call('ZRANGE', K.run_sizes, -1, -1, 'WITHSCORES')
    local stream, size = largest[1], tonumber(largest[2])
    -- Only the total is left, so the keys are damaged.
    if stream == '' then return redis.call('DEL', K.runs, K.run_names, K.run_sizes) end
    -- Deleting a little more than necessary spares the next calls this work.
    local count, freed = delete_oldest(stream, stream .. '!', math.min(total - max_bytes, size / 4) + size / 100)
    total = add_bytes(stream, count > 0 and -freed or -size)
  end
  return total <= max_bytes
end

local function total_bytes()
  return -(tonumber(redis.call('ZSCORE', K.run_sizes, '')) or 0)
end

-- Returns false at maxmemory. This changes nothing, and must come before the script's first write.
function runs.has_room()
  return type(redis.pcall('ZADD', K.run_names, 'XX', 0, '')) == 'number'
end

-- Stores one chunk of removals, and keeps its stream within `max_bytes`.
function runs.add_removals(name, data, max_bytes)
  if redis.call('ZADD', K.run_names, 'NX', 0, name) == 0 then return end
  local stream = string.match(name, '^%S+ %S+')
  add_bytes(stream, size_of(name))
  redis.call('HSET', K.runs, name, data)
  local excess = (tonumber(redis.call('ZSCORE', K.run_sizes, stream)) or 0) - max_bytes
  if excess <= 0 then return end
  local _, freed = delete_oldest(stream, stream .. '!', excess)
  add_bytes(stream, -freed)
end

-- Stores the chunks from ARGV[first] on, each a name and its data. A full server gets memory back instead.
function runs.add(first, codes, max_bytes, has_room)
  if not has_room then
    require('meta').allow_writes()
    return shrink(total_bytes(), 0)
  end
  local first_line, total = '', 0
  for _, code in ipairs(codes) do
    if code ~= 'ok' then
      -- Release 0.3.0 reads these codes too, and knows only 'dead'.
      first_line = string.gsub(table.concat(codes, ' '), 'dead_behind_circuit', 'dead')
      break
    end
  end
  for n = first, #ARGV, 2 do
    local name = ARGV[n]
    -- A call that is sent again must not replace the codes of its first try.
    if redis.call('ZADD', K.run_names, 'NX', 0, name) == 1 then
      total = add_bytes(string.match(name, '^%S+ %S+'), size_of(name))
      -- Lua would copy and hash the data even to join it with an empty string.
      redis.call('HSET', K.runs, name, first_line == '' and ARGV[n + 1] or first_line .. ARGV[n + 1])
    end
  end
  shrink(total, max_bytes)
end

-- Deletes some chunks that are older than `cutoff`, a time of 13 digits, or over the limit. Returns whether it is done.
function runs.trim(cutoff, max_bytes)
  local steps = 0
  for _, stream in ipairs(redis.call('ZRANGEBYSCORE', K.run_sizes, '(0', '+inf')) do
    local count, freed = delete_oldest(stream, stream .. ' ' .. cutoff, math.huge)
    if count > 0 then
      add_bytes(stream, -freed)
      steps = steps + 1
    end
    if count == STEP or steps == MAX_STEPS then return false end
  end
  local is_done = shrink(total_bytes(), max_bytes)
  if total_bytes() <= 0 then redis.call('DEL', K.runs, K.run_names, K.run_sizes) end
  return is_done
end

return runs
