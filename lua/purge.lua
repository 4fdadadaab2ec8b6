-- Deletes those of the jobs that are in the given state.
--
-- ARGV  1    'pending', 'delayed', 'dead' or 'completed'
--       2    1 if limiters must not wake jobs, and otherwise 0
--       3    how many ready jobs may be scanned
--       4..  the jobs' ids, which are distinct
--
-- Returns a code per job: 'ok', 'unknown', or '' if the caller must send the id again.
local replies = require('replies')
if replies.earlier then return replies.earlier end

local delayed, finish, ready = require('delayed'), require('finish'), require('ready')
local state, ids = ARGV[1], {unpack(ARGV, 4)}
local ended_key = ({dead = K.dead, completed = K.completed})[state]

local in_use = finish.check()
check_types(K.attempts)
if ended_key then finish.check_retained() elseif state == 'pending' then ready.check() end

require('meta').allow_writes()
local stored, is_stored = {}, {}
for _, id in ipairs(state == 'pending' and ids or {}) do
  is_stored[id] = require('rows').exists(id)
  if is_stored[id] then stored[#stored + 1] = id end
end
local was_ready = ready.remove_all(stored, tonumber(ARGV[3]))

local function remove(id)
  if state == 'pending' then return is_stored[id] and was_ready[id] end
  if state == 'delayed' then return delayed.remove(id) end
  return redis.call('ZREM', ended_key, id) == 1
end

local codes, removed = {}, {}
for n, id in ipairs(ids) do
  local is_removed = remove(id)
  codes[n] = is_removed and 'ok' or is_removed == false and 'unknown' or ''
  if is_removed then removed[#removed + 1] = id end
end
if ARGV[2] == '1' and in_use[K.passes] then require('limiter').defer_waking() end
if ended_key then finish.delete(removed) else finish.discard(removed, 'purged') end
return replies.save(codes)
