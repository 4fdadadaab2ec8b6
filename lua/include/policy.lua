-- Unique keys and deadlines. batchq/core/policy.py writes the policy, which is the first field of a row.
-- `unique` and `deadlines` are only indexes. A 0.1.0 worker ends jobs without updating them, so every entry is checked
-- against its job before it is used. Needs the includes whole and note.
--+ key unique
--+ key deadlines
--+ key rows
--+ key notes
--+ key attempts
--+ key dead
--+ key completed

local NO_TIMES = {}

-- Parses a row from its policy onwards. Returns nil if there is no readable policy at that position.
local function read_policy(row, from)
  local key = string.match(row, '^"policy":{"key":"([^"\\]*)"},', from)
  if key then return {row = row, key = key, ms = NO_TIMES} end
  local text, rest, name = string.match(row, '^"policy":({[^}]*})(),"job":"([^"]*)"', from)
  if not text then return nil end
  local valid, fields = pcall(cjson.decode, text)
  if not valid then return nil end
  local p = {row = row, rest = rest, expires = string.sub(name, -8) == '!expires', start = fields.start == true}
  p.key = type(fields.key) == 'string' and fields.key
  p.ms = fields
  for field, value in pairs(fields) do
    if type(value) ~= 'number' or not (value >= 0 and value < 1e14) then fields[field] = nil end
  end
  return p
end

local function stored_row(id)
  local row = redis.call('HGET', ROWS_KEY, id) or ''
  local note_end = string.find(row, '^%d') and string.find(row, '\n\n{', 1, true)
  return note_end and string.sub(row, note_end + 2) or row
end

local function stored_policy(id, row)
  row = row or stored_row(id)
  local enqueued, from = string.match(row, '^{"t":(%d+),()')
  local p = enqueued and read_policy(row, string.match(row, '^"at":%d+,()', from) or from)
  if p then p.enqueued = tonumber(enqueued) end
  return p
end

local function is_overdue(p, now)
  return p.expires and p.ms.deadline and p.ms.deadline <= now
end

local function has_ended(id)
  return redis.call('ZSCORE', DEAD_KEY, id) or redis.call('ZSCORE', COMPLETED_KEY, id)
end

-- The policy of job `id`, with `id` and `claimed` set, if that job still holds `key`.
local function as_holder(id, key, now)
  local p = id and stored_policy(id)
  if not p or p.key ~= key or has_ended(id) then return nil end
  p.id, p.claimed = id, redis.call('HEXISTS', ATTEMPTS_KEY, id) == 1
  if p.claimed and p.start or not p.claimed and is_overdue(p, now) then return nil end
  return p
end

local function holder_of(key, now)
  return as_holder(redis.call('HGET', UNIQUE_KEY, 'k' .. key), key, now)
end

local function take_key(id, key)
  redis.call('HSET', UNIQUE_KEY, 'k' .. key, id, 'j' .. id, key)
end

local function index_deadline(id, p)
  if p.expires and p.ms.deadline then redis.call('ZADD', DEADLINES_KEY, whole(p.ms.deadline), id) end
end

local function replace_row(id, row)
  local k = {rows = ROWS_KEY, notes = NOTES_KEY}
  local notes = notes_of(k, {id})
  if notes[1].near then
    notes[1].row = row
    put_notes(k, {id}, notes)
  else
    redis.call('HSET', ROWS_KEY, id, row)
  end
end

-- Before a requeue: gives an ended job its key back and lifts its deadline, or returns the id of the key's holder.
local function revive(id, now)
  if not has_ended(id) then return nil end
  local row = stored_row(id)
  local p = stored_policy(id, row) or {}
  local holder = p.key and holder_of(p.key, now)
  if holder then return holder.id end
  redis.call('ZREM', DEADLINES_KEY, id) -- a first write that is allowed at maxmemory
  if p.key then take_key(id, p.key) end
  -- Not by `p`: a 0.1.0 forwarder moves the policy behind the handler's name.
  local name, after = string.match(row, '"job":"([^"]*)()')
  if name and string.sub(name, -8) == '!expires' then
    replace_row(id, string.sub(row, 1, after - 9) .. string.sub(row, after))
  end
end

-- Indexes a job that was migrated from a spool. If its key is taken, both jobs run.
local function index_adopted(id, now)
  local p = stored_policy(id)
  if not p then return end
  if p.key and not holder_of(p.key, now) then take_key(id, p.key) end
  index_deadline(id, p)
end
