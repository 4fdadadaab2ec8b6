-- The ends of a job. An id that its caller gave stays known for a while after its row is gone: as long as the row of a
-- dead or kept job stands, that makes it known.
local function remember_end(given, ids, us)
  if redis.call('EXISTS', given) == 0 then return end
  local now, args = whole(due_ms(us)), {}
  for _, id in ipairs(ids) do
    args[#args + 1] = now
    args[#args + 1] = id
  end
  redis.call('ZADD', given, 'XX', unpack(args))
end

--+ key unique
--+ key deadlines
-- Removes the unique keys and deadlines of jobs that have ended. Stale entries are harmless (see policy.lua), so an
-- index of the wrong type does not fail the script.
local function unindex(ids)
  if #ids == 0 or redis.call('EXISTS', UNIQUE_KEY, DEADLINES_KEY) == 0 then return end
  redis.pcall('ZREM', DEADLINES_KEY, unpack(ids))
  local fields = {}
  for i, id in ipairs(ids) do fields[i] = 'j' .. id end
  for i, key in ipairs(redis.pcall('HMGET', UNIQUE_KEY, unpack(fields))) do
    if key and redis.call('HGET', UNIQUE_KEY, 'k' .. key) == ids[i] then fields[#fields + 1] = 'k' .. key end
  end
  redis.pcall('HDEL', UNIQUE_KEY, unpack(fields))
end

-- No trace is left but the memory of the id.
local function forget(rows, attempts, notes, priority, given, ids, us)
  if #ids == 0 then return end
  redis.call('HDEL', rows, unpack(ids))
  redis.call('HDEL', attempts, unpack(ids))
  redis.call('HDEL', notes, unpack(ids))
  redis.call('HDEL', priority, unpack(ids))
  --+ key checkpoints
  -- pcall, because a key of the wrong type must not fail the script after its first write.
  --+ if redis.call('EXISTS', CHECKPOINTS_KEY) == 1 then redis.pcall('HDEL', CHECKPOINTS_KEY, unpack(ids)) end
  --+ unindex(ids)
  remember_end(given, ids, us)
end
