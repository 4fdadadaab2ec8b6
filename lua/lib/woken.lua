-- The jobs that limiters have woken and that no worker has claimed yet. spool/engine/woken.py has the same rules.
--
--   woken  in lexical order, as '<limiter>\0<100 - priority, 3 digits><id>'. Obsolete entries are removed when read.
local lines, permits = require('lines'), require('permits')
local woken = {}

function woken.add(job)
  local name, rank = lines.parse(job.line)
  redis.call('ZADD', K.woken, 0, name .. '\0' .. rank .. job.id)
end

local function is_unclaimed(name, id)
  local permit = permits.read(id)
  if not permit or permit.state ~= 'woken' or permit.names[1] ~= name then return false end
  return permit.token == redis.call('HGET', K.attempts, id)
end

-- The limiters of a call share one scan of `pending`. Woken jobs are near its front.
local SLICE, listed, scanned = 500, {}, 0

local function is_ready(id)
  if has_ordering and require('groups').contains(id) or redis.call('ZSCORE', K.prioritized, id) then return true end
  while not listed[id] do
    local slice = redis.call('LRANGE', K.pending, scanned, scanned + SLICE - 1)
    if #slice == 0 then return false end
    for _, other in ipairs(slice) do listed[other] = true end
    scanned = scanned + #slice
  end
  return true
end

-- Returns the rank (100 - priority, as text) of the limiter's unclaimed job with the highest priority, or nil.
-- A job that damage has removed from the queue is never claimed. The search for it is slow, so it waits until the
-- limiter no longer counts the job.
function woken.first_rank(state)
  local name = state.name
  while true do
    local member = redis.call('ZRANGEBYLEX', K.woken, '[' .. name .. '\0', '(' .. name .. '\1', 'LIMIT', '0', '1')[1]
    if not member then return nil end
    local id = string.sub(member, #name + 5)
    if is_unclaimed(name, id) and (state.woken > 0 or is_ready(id)) then return string.sub(member, #name + 2, #name + 4) end
    redis.call('ZREM', K.woken, member)
  end
end

return woken
