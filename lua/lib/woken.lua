-- The jobs that limiters have woken and that have not asked for admission. spool/engine/woken.py has the same rules.
--
--   woken  in lexical order, as '<limiter>\0<100 - priority, 3 digits><id>'. Once a job is found to be claimed, its entry
--          has a 'c' before the digits. Obsolete entries are removed when read.
local lines, permits = require('lines'), require('permits')
local woken = {}

local UNCLAIMED, CLAIMED = '\0', '\0c'

function woken.add(job)
  local name, rank = lines.parse(job.line)
  redis.call('ZADD', K.woken, 0, name .. UNCLAIMED .. rank .. job.id)
end

function woken.remove(name, id)
  local _, rank = lines.parse(lines.of_job(name, id))
  redis.call('ZREM', K.woken, name .. UNCLAIMED .. rank .. id, name .. CLAIMED .. rank .. id)
end

-- Returns the rank, id and permit of the first entry from `start` on, and whether it is marked as claimed.
local function first_entry(name, start)
  while true do
    local member = redis.call('ZRANGEBYLEX', K.woken, '[' .. name .. start, '(' .. name .. '\1', 'LIMIT', '0', '1')[1]
    if not member then return nil end
    local mark, rank, id = string.match(member, '^(c?)(%d%d%d)(.+)$', #name + 2)
    local permit = id and permits.read(id)
    if permit and permit.state == 'woken' and permit.names[1] == name then return rank, id, permit, mark ~= '' end
    redis.call('ZREM', K.woken, member)
  end
end

-- The limiters of a call scan about this many entries of `pending` together.
local SCAN_BUDGET = 1000000
local remove_ready

-- Releases up to 0.8.0 put woken jobs elsewhere, even behind the whole queue, where they would stop their limiter.
local function move_ahead(name)
  local ready, ids, positions = require('ready'), {}, {}
  remove_ready = remove_ready or ready.bounded_remove(SCAN_BUDGET)
  local low, high = '[' .. name .. UNCLAIMED, '(' .. name .. CLAIMED
  for _, member in ipairs(redis.call('ZRANGEBYLEX', K.woken, low, high, 'LIMIT', 0, 400)) do
    local id = string.sub(member, #name + 5)
    local permit = permits.read(id)
    if permit and permit.token == redis.call('HGET', K.attempts, id) and permit.state == 'woken' and remove_ready(id) then
      ids[#ids + 1], positions[id] = id, permit.number
    end
  end
  table.sort(ids, function(a, b) return positions[a] < positions[b] end)
  ready.push_woken(ids)
end

-- Makes sure that workers reach an unclaimed job soon. That fails if damage has removed it from the queue.
local function keep_ahead(name, id)
  if require('ready').is_ahead(id) then return true end
  move_ahead(name)
  return require('ready').is_ahead(id)
end

-- Returns the rank (100 - priority, as text) of the limiter's unclaimed job with the highest priority, or nil.
-- The job's place in the queue is checked once the limiter no longer counts it.
function woken.first_rank(state)
  local name = state.name
  while true do
    local rank, id, permit, is_claimed = first_entry(name, UNCLAIMED)
    if not rank or is_claimed then return nil end
    if permit.token == redis.call('HGET', K.attempts, id) and (state.woken > 0 or keep_ahead(name, id)) then
      return rank
    end
    redis.call('ZREM', K.woken, name .. UNCLAIMED .. rank .. id)
    redis.call('ZADD', K.woken, 0, name .. CLAIMED .. rank .. id)
  end
end

-- Returns whether the limiter has woken a job, claimed or not, with at least this one's priority plus a margin.
function woken.has_peer(name, id, margin)
  local first_rank = first_entry(name, UNCLAIMED)
  if not first_rank then return false end
  local _, rank = lines.parse(lines.of_job(name, id))
  if tonumber(first_rank) <= tonumber(rank) - margin then return true end
  local claimed_rank = first_entry(name, CLAIMED)
  return claimed_rank ~= nil and tonumber(claimed_rank) <= tonumber(rank) - margin
end

-- Returns whether the limiter has woken a job with a higher priority than this one, or with the same and an earlier
-- position. A job without a position comes last.
function woken.has_earlier(name, id, position)
  local _, own_rank = lines.parse(lines.of_job(name, id))
  for _, member in ipairs(redis.call('ZRANGEBYLEX', K.woken, '[' .. name .. UNCLAIMED, '(' .. name .. '\1')) do
    local rank, other = string.match(member, '^c?(%d%d%d)(.+)$', #name + 2)
    local permit = other and other ~= id and rank <= own_rank and permits.read(other)
    local is_woken = permit and permit.state == 'woken' and permit.names[1] == name
    if is_woken and (rank < own_rank or permit.number < (position or math.huge)) then return true end
  end
  return false
end

return woken
