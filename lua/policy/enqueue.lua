-- enqueue, for calls in which a job has a policy. Removes duplicates, runs the plain script on the other jobs, and then
-- indexes their keys and deadlines.
--
-- KEYS  1 rows         HASH    id -> packed row
--       2 pending      LIST    ids, first come first served
--       3 prioritized  ZSET    ids with a priority
--       4 delayed      ZSET    fire-time and sequence
--       5 priority     HASH    id -> priority, where it is not 0
--       6 given        ZSET    ids given by callers -> their end
--       7 mark         STRING  last call done on this lane
--       8 meta         HASH    totals
--       9 wake         LIST    hints
--      10 timer        LIST    hints
--      11 batched      HASH    id -> the batch it is in, where it is in one
--      12 batches      HASH    id -> counts, name and callbacks of a batch
--      13 batch_ends   ZSET    batch -> its end, ms; 2^53-1: not yet
--      14.. mark       STRING  the last key: the duplicates of this stream's latest call, for a resend
-- ARGV  as for enqueue, followed by the time on the caller's clock in ms
--
-- Returns the reply of enqueue. ok and again end with a list: each duplicate's position and the id of its key's holder
--! include clock
--! include whole
--! include hint
--! include note
--! include delay
--! include policy
local rows, delayed, given, mark, timer, saved = KEYS[1], KEYS[4], KEYS[6], KEYS[7], KEYS[10], KEYS[#KEYS]
local SAVED_MS = 3600000

local function enqueue(ARGV)
  --! script enqueue
end

local done = natural(redis.call('GET', mark))
if done and done >= tonumber(ARGV[1]) then
  local valid, last = pcall(cjson.decode, redis.call('GET', saved))
  return {'again', valid and type(last) == 'table' and last[ARGV[1]] or {}}
end

local us, caller_now = clock(), tonumber(ARGV[#ARGV])
local now = due_ms(us)

-- Adds the times by the server's clock to a new job's policy.
local function stamp(p)
  local ms, added = p.ms, ''
  p.age = ms.since and math.max(0, caller_now - ms.since) or 0
  if ms.ttl and not ms.deadline then
    ms.deadline = math.max(0, now - p.age + ms.ttl)
    added = ',"deadline":' .. whole(ms.deadline)
  end
  if ms.debounce and not ms.since then added = added .. ',"called":' .. whole(now) end
  if added ~= '' then p.row = string.sub(p.row, 1, p.rest - 2) .. added .. string.sub(p.row, p.rest - 1) end
end

local function is_remembered(id, options)
  local ended = options ~= '' and string.find(options, '^%S+ %S+ 1') and redis.call('ZSCORE', given, id)
  return ended and now - tonumber(ended) < tonumber(ARGV[3])
end

-- Gives the holder the arguments of a later call, and postpones it unless it is already due.
local function debounce(id, p)
  local holder = as_holder(id, p.key, now)
  if not holder or holder.claimed or is_overdue(p, now) then return end
  -- A call that waited in a fallback spool must not replace one that was made after it.
  if p.ms.since and now - p.age < (holder.ms.called or 0) then return end
  local due, score = tonumber(string.match(holder.row, '^{"t":%d+,"at":(%d+)')), redis.call('ZSCORE', delayed, id)
  if score and math.floor(tonumber(score) / 4096) > now then
    local before = earliest(delayed)
    due = math.min(fire_ms(us, p.ms.debounce - p.age), holder.enqueued + (p.ms.max_wait or 0), LATEST_MS)
    due = math.max(due, now)
    -- This cache does not know the jobs that the plain script has added.
    highest[due] = nil
    delay(delayed, id, due)
    if tonumber(earliest(delayed)) < tonumber(before) then hint(timer, 1) end
  end
  replace_row(id, '{"t":' .. whole(holder.enqueued) .. ',' .. (due and '"at":' .. whole(due) .. ',' or '') .. p.row)
  redis.call('ZREM', DEADLINES_KEY, id)
  index_deadline(id, p)
end

-- check
local ids, policies, fields = {}, {}, {}
local any_debounced, any_expires = false, false
for n = 1, (#ARGV - 6) / 3 do
  local p = read_policy(ARGV[4 + n * 3], 1)
  ids[n], policies[n], fields[n] = ARGV[3 + n * 3], p or false, p and p.key and 'k' .. p.key or ''
  if p then
    if p.ms.ttl or p.ms.debounce then stamp(p) end
    any_debounced, any_expires = any_debounced or p.ms.debounce, any_expires or p.expires
  end
end
if any_debounced then
  --! check notes attempts dead completed delayed timer deadlines
elseif any_expires then
  --! check deadlines
end
local stored, indexed = redis.call('HMGET', rows, unpack(ids)), redis.call('HMGET', UNIQUE_KEY, unpack(fields))
local argv, positions, duplicates, holders, seen = {unpack(ARGV, 1, 5)}, {}, {}, {}, {}
local by_key, by_id, expiring = {}, {}, {}
for n, id in ipairs(ids) do
  local p, options = policies[n], ARGV[5 + n * 3]
  local is_new = p and not (stored[n] or seen[id] or is_remembered(id, options))
  local key = is_new and p.key
  if key and indexed[n] and holders[key] == nil then holders[key] = as_holder(indexed[n], key, now) and indexed[n] or false end
  if key and holders[key] then
    duplicates[#duplicates + 1], duplicates[#duplicates + 2] = n, holders[key]
  else
    local at = #argv
    argv[at + 1], argv[at + 2], argv[at + 3] = id, p and p.row or ARGV[4 + n * 3], options
    positions[#positions + 1], seen[id] = n, true
    if key and not is_overdue(p, now) then
      at = #by_key
      holders[key], by_key[at + 1], by_key[at + 2], by_id[at + 1], by_id[at + 2] = id, fields[n], id, 'j' .. id, key
    end
    if is_new and p.expires then expiring[#expiring + 1] = n end
  end
end

-- apply
local reply = {'ok'}
if #positions > 0 then
  reply = enqueue(argv)
  if reply[1] == 'ok' or reply[1] == 'late' then
    for i = 2, #reply do reply[i] = positions[reply[i]] end
  end
  if reply[1] ~= 'ok' then return reply end
else
  redis.call('SET', mark, ARGV[1], 'PX', ARGV[2])
end
if #by_key > 0 then
  redis.call('HSET', UNIQUE_KEY, unpack(by_key))
  redis.call('HSET', UNIQUE_KEY, unpack(by_id))
end
for _, n in ipairs(expiring) do index_deadline(ids[n], policies[n]) end
for i = 1, #duplicates, 2 do
  local p = policies[duplicates[i]]
  if p.ms.debounce then debounce(duplicates[i + 1], p) end
end
if #duplicates > 0 then
  redis.call('SET', saved, cjson.encode({[ARGV[1]] = duplicates}), 'PX', math.min(SAVED_MS, tonumber(ARGV[2])))
end
reply[#reply + 1] = duplicates
return reply
