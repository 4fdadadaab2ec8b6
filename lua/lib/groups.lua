-- The part of `ready` for jobs with a group. Within a priority, the groups that have ready jobs take turns.
--
-- The ready jobs of one group and priority form a line, named '<100 - priority, 3 digits><group>'.
--
--   grouped   ready jobs in lexical order, as '<line>\0<position, 13 digits><weight, 3 digits><id>'
--   group_of  id -> that text without the id, for every job with a group. The position is that of its last push.
--   turns     the lines in the order of their turns, scored by -priority * 2^46 + position * 128 + jobs taken this turn
--
-- A turn lasts for as many jobs as the group's weight. Jobs without a group stay where `ready` keeps them. While their
-- priority has other lines, they take part as the line with an empty group.
local meta, numbers = require('meta'), require('numbers')
local groups = {}

local BAND, MIDDLE, TURN = 70368744177664, 274877906944, 128
local ENTRY = '^(%d%d%d[^%z]+)%z%d%d%d%d%d%d%d%d%d%d%d%d%d(%d%d%d)$'

local function line_name(priority, group)
  return string.format('%03d', 100 - priority) .. group
end

local function priority_of(line)
  return 100 - (tonumber(string.sub(line, 1, 3)) or 100)
end

local function entry(line, position, weight)
  return string.format('%s\0%013d%03d', line, position, weight)
end

local function first_members(line, after, count)
  local low = after and '(' .. after or '[' .. line .. '\0'
  return redis.call('ZRANGEBYLEX', K.grouped, low, '(' .. line .. '\1', 'LIMIT', '0', count)
end

-- Returns a member's id and weight.
local function parse_member(line, member)
  return string.sub(member, #line + 18), tonumber(string.sub(member, #line + 15, #line + 17)) or 1
end

local function first_turns(priority, count)
  local low, high = numbers.format(-priority * BAND), '(' .. numbers.format((1 - priority) * BAND)
  return redis.call('ZRANGEBYSCORE', K.turns, low, high, 'WITHSCORES', 'LIMIT', '0', count)
end

-- Reserves `count` positions that count up (direction 1) or down (-1) from `origin`. Without an origin, these are the
-- back and the front. Returns a function from 1..count to them.
local function positions(count, direction, origin)
  local last = meta.next(direction == -1 and 'headway' or 'arrival', count)
  origin = origin or MIDDLE
  return function(n) return origin + direction * ((last - count + n) % MIDDLE) end
end

local function turn_score(line, position, taken)
  return numbers.format(position * TURN + (taken or 0) - priority_of(line) * BAND)
end

-- Jobs without a group need no turn once they are alone.
local function remove_lone_turn(priority)
  local turns = first_turns(priority, 2)
  if #turns == 2 and #turns[1] == 3 then redis.call('ZREM', K.turns, turns[1]) end
end

function groups.check()
  check_types(K.grouped, K.group_of, K.turns)
end

-- Records the groups of new jobs, which have {id, options, policy}.
function groups.assign(jobs)
  local fields = {}
  for i, job in ipairs(jobs) do
    local line = line_name(job.options.priority or 0, job.policy.group)
    fields[2 * i - 1], fields[2 * i] = job.id, entry(line, 0, job.policy.weight or 1)
  end
  redis.call('HSET', K.group_of, unpack(fields))
end

function groups.forget(ids)
  redis.call('HDEL', K.group_of, unpack(ids))
end

-- Adds the jobs that have a group to their lines, at `position(n)` or new `positions`, and returns the others.
-- In direction -1, those lines get the next turns. Otherwise a line keeps its turn, and a new one gets the last.
function groups.push(ids, direction, origin, position)
  if redis.call('EXISTS', K.group_of) == 0 then return ids end
  position = position or positions(#ids, direction, origin)
  local takes_next_turn = direction == -1
  local turn_position = origin and positions(#ids, direction) or position
  local others, entries, members, turns, has_turn = {}, {}, {}, {}, {}
  for i, stored in ipairs(redis.call('HMGET', K.group_of, unpack(ids))) do
    local id, line, weight = ids[i], string.match(stored or '', ENTRY)
    if line then
      local text = entry(line, position(i), weight)
      entries[#entries + 1], entries[#entries + 2] = id, text
      members[#members + 1], members[#members + 2] = '0', text .. id
    else
      others[#others + 1] = id
    end
    if line and (takes_next_turn or not has_turn[line]) then
      has_turn[line], turns[#turns + 1], turns[#turns + 2] = true, turn_score(line, turn_position(i)), line
    end
  end
  if #members > 0 then
    redis.call('HSET', K.group_of, unpack(entries))
    redis.call('ZADD', K.grouped, unpack(members))
    redis.call('ZADD', K.turns, takes_next_turn and 'CH' or 'NX', unpack(turns))
  end
  return others
end

-- Gives the jobs without a group the next turn of a priority, if groups take turns there.
function groups.prefer_ungrouped(priority)
  if #first_turns(priority, 1) == 0 then return end
  local line = line_name(priority, '')
  redis.call('ZADD', K.turns, turn_score(line, positions(1, -1)(1)), line)
end

-- Returns the highest priority at which a group has ready jobs, or nil.
function groups.top_priority()
  local line = redis.call('ZRANGE', K.turns, '0', '0')[1]
  return line and priority_of(line)
end

-- Returns the line's next member without taking it. Members are read `portion` at a time.
local function peek(line, portion)
  if not line.members[line.next] and not line.is_read then
    line.members, line.next = first_members(line.name, line.members[line.next - 1], portion), 1
    line.is_read = #line.members < portion
  end
  return line.members[line.next]
end

-- Takes up to `count` jobs of a priority, turn by turn. `ungrouped` is the number of its ready jobs without a group.
-- Returns the ids, with false in each place that one of those jobs gets.
function groups.pop(priority, count, ungrouped)
  meta.allow_writes()
  if ungrouped > 0 then
    local own = line_name(priority, '')
    if not redis.call('ZSCORE', K.turns, own) then redis.call('ZADD', K.turns, turn_score(own, positions(1, 1)(1)), own) end
  end
  -- One more, because the jobs without a group may have been removed since they got their turn.
  local flat, queue = first_turns(priority, count + 1), {}
  for i = 1, #flat / 2 do
    local score = tonumber(flat[2 * i])
    queue[i] = {name = flat[2 * i - 1], score = score, taken = score % TURN, members = {}, next = 1, is_read = false}
  end
  local read, turn = #queue, 1
  local portion = math.ceil(count / math.max(1, read)) + 1
  local places, removed, ended = {}, {}, {}
  while #places < count and queue[turn] do
    local line, weight = queue[turn], 1
    local is_ungrouped = #line.name == 3
    if is_ungrouped and ungrouped > 0 then
      places[#places + 1], ungrouped = false, ungrouped - 1
    elseif not is_ungrouped and peek(line, portion) then
      removed[#removed + 1], line.next = line.members[line.next], line.next + 1
      places[#places + 1], weight = parse_member(line.name, removed[#removed])
    end
    line.taken = line.taken + 1
    if is_ungrouped and ungrouped == 0 or not is_ungrouped and not peek(line, portion) then
      ended[#ended + 1], turn = line.name, turn + 1
    elseif line.taken >= weight then
      line.taken, queue[#queue + 1], turn = 0, line, turn + 1
    end
  end

  if #removed > 0 then redis.call('ZREM', K.grouped, unpack(removed)) end
  local scores, first_moved = {}, math.max(turn, read + 1)
  if turn <= read and queue[turn].taken > 0 then
    local line = queue[turn]
    scores = {numbers.format(line.score - line.score % TURN + line.taken), line.name}
  end
  local position = queue[first_moved] and positions(#queue - first_moved + 1, 1)
  for i = first_moved, #queue do
    local line = queue[i]
    scores[#scores + 1], scores[#scores + 2] = turn_score(line.name, position(i - first_moved + 1), line.taken), line.name
  end
  if #scores > 0 then redis.call('ZADD', K.turns, unpack(scores)) end
  if #ended > 0 then redis.call('ZREM', K.turns, unpack(ended)) end
  -- Jobs without a group keep a turn that is next, or a group that is refilled before each claim would always be ahead.
  if places[#places] == false then remove_lone_turn(priority) end
  return places
end

-- Returns a grouped job's member of `grouped` and its line, or nil.
local function locate(id)
  local stored = redis.call('HGET', K.group_of, id)
  local line = string.match(stored or '', ENTRY)
  return line and stored .. id, line
end

-- Returns a job's line and weight, or nil if it has no group.
function groups.line_of(id)
  local line, weight = string.match(redis.call('HGET', K.group_of, id) or '', ENTRY)
  return line, weight and weight + 0
end

-- Returns whether the job was ready, or nil if it has no group.
function groups.remove(id)
  local member, line = locate(id)
  if not member then return nil end
  if redis.call('ZREM', K.grouped, member) == 0 then return false end
  if not first_members(line, nil, 1)[1] then
    redis.call('ZREM', K.turns, line)
    remove_lone_turn(priority_of(line))
  end
  return true
end

-- Whether workers can reach the job through its group.
function groups.contains(id)
  local member, line = locate(id)
  return member and redis.call('ZSCORE', K.grouped, member) and redis.call('ZSCORE', K.turns, line)
end

-- Returns a job's position in its line, or nil if workers cannot reach it there.
function groups.position(id)
  if not groups.contains(id) then return nil end
  return tonumber(string.sub(redis.call('HGET', K.group_of, id), -16, -4))
end

-- Returns the first `count` used positions from `low` to below `high` in a job's line, or nil if it has no group.
function groups.positions_in_line(id, low, high, count)
  local line = string.match(redis.call('HGET', K.group_of, id) or '', ENTRY)
  if not line then return nil end
  local from, to, used = '[' .. entry(line, low, 0), '(' .. entry(line, high, 0), {}
  for _, member in ipairs(redis.call('ZRANGEBYLEX', K.grouped, from, to, 'LIMIT', '0', count)) do
    used[#used + 1] = tonumber(string.sub(member, #line + 2, #line + 14))
  end
  return used
end

-- Returns the first job of each of the next `count` lines to have a turn.
function groups.heads(count)
  local ids = {}
  for _, line in ipairs(redis.call('ZRANGE', K.turns, 0, count - 1)) do
    local member = first_members(line, nil, 1)[1]
    ids[#ids + 1] = member and parse_member(line, member)
  end
  return ids
end

return groups
