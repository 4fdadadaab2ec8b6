-- The order of the jobs that wait for a limiter: by priority, then by the turns of their groups, then by position.
--
-- The waiting jobs of one limiter, priority and group form a line. It has the limiter's name for priority 0 and no
-- group, and is otherwise named '<limiter>\1<100 - priority, 3 digits><group>'. lib/permits.lua keeps its jobs.
--
--   line_order  the lines in the order of their turns, as '<limiter>\0<100 - priority><position, 16 digits><group>'
--   line_turns  line -> <position> <jobs taken this turn>
--
-- A limiter that has only the line with its own name needs no turns.
local meta, permits = require('meta'), require('permits')
local lines = {}

local PLAIN_RANK, MIDDLE = '100', 5000000000000000

local has_turns = redis.call('ZCARD', K.line_order) > 0

-- Returns a line's limiter, its rank (100 - priority, as text) and its group.
function lines.parse(line)
  local name, rank, group = string.match(line, '^([^\1]*)\1(%d%d%d)(.*)$')
  return name or line, rank or PLAIN_RANK, group or ''
end

local function line_name(name, suffix)
  return suffix == PLAIN_RANK and name or name .. '\1' .. suffix
end

-- Returns the line in which a job would wait for a limiter.
function lines.of_job(name, id)
  local suffix = has_ordering and require('groups').line_of(id)
  if suffix then return line_name(name, suffix) end
  local priority = redis.call('HGET', K.priority, id)
  return require('ready').is_priority(priority) and line_name(name, string.format('%03d', 100 - priority)) or name
end

-- Turns

local function order_member(line, position)
  local name, rank, group = lines.parse(line)
  return string.format('%s\0%s%016.0f', name, rank, position) .. group
end

local function read_turn(line)
  local position, taken = string.match(redis.call('HGET', K.line_turns, line) or '', '^(%d+) (%d+)$')
  return position and {position = position + 0, taken = taken + 0, member = order_member(line, position + 0)}
end

local function write_turn(line, position, taken)
  redis.call('HSET', K.line_turns, line, string.format('%.0f %d', position, taken))
  redis.call('ZADD', K.line_order, 0, order_member(line, position))
  has_turns = true
end

local function delete_turn(line)
  local turn = read_turn(line)
  if turn then redis.call('ZREM', K.line_order, turn.member) end
  redis.call('HDEL', K.line_turns, line)
end

-- Gives a line the last turn of its priority (direction 1) or the next (-1).
local function move_turn(line, direction, taken)
  delete_turn(line)
  write_turn(line, MIDDLE + direction * meta.next('turns'), taken or 0)
end

local function next_member(name, previous)
  local low = previous and '(' .. previous or '[' .. name .. '\0'
  return has_turns and redis.call('ZRANGEBYLEX', K.line_order, low, '(' .. name .. '\1', 'LIMIT', '0', '1')[1]
end

-- Makes sure that a line with jobs has a turn, if it needs one. `returned_id` is a job that was taken from it in vain.
-- The line then gets the next turn, in which that job no longer counts.
function lines.join(line, returned_id)
  local name = lines.parse(line)
  if not next_member(name) then
    if line == name then return end
    if permits.next_waiter(name) then move_turn(name, 1) end
  end
  local turn = read_turn(line)
  if not turn then return move_turn(line, returned_id and -1 or 1) end
  if not returned_id then return write_turn(line, turn.position, turn.taken) end
  local _, weight = require('groups').line_of(returned_id)
  move_turn(line, -1, (turn.taken - 1) % math.max(1, weight or 1))
end

-- Call this after removing a job from a line.
function lines.leave_if_empty(line)
  if has_turns and not permits.next_waiter(line) then delete_turn(line) end
end

-- Waiting jobs

-- Returns the first job of the next line to have a turn. Removes damaged turns, and those of empty lines.
local function next_head(name, previous)
  while true do
    local member = next_member(name, previous)
    if not member then return nil end
    local line = line_name(name, string.sub(member, #name + 2, #name + 4) .. string.sub(member, #name + 21))
    local turn, head = read_turn(line), permits.next_waiter(line)
    if head and turn and turn.member == member then
      head.turn = turn
      return head
    end
    redis.call('ZREM', K.line_order, member)
    if not head then delete_turn(line) end
  end
end

-- Returns the job that a limiter wakes next, or nil.
function lines.first(name)
  -- Release 0.3.0 takes a line for a limiter without limits, and may have stored it as one.
  if string.find(name, '\1', 1, true) then return nil end
  return next_head(name) or permits.next_waiter(name)
end

-- Returns the job behind this one in its line, or else the first job of the next line.
function lines.after(name, waiter)
  local behind = permits.next_waiter(waiter.line, waiter)
  if not behind then return waiter.turn and next_head(name, waiter.turn.member) end
  behind.turn = waiter.turn
  return behind
end

-- Removes a job that `first` or `after` returned, and counts it towards its line's turn.
function lines.take(waiter)
  redis.call('ZREM', K.waiters, waiter.member)
  local line, turn = waiter.line, waiter.turn
  if not turn then return end
  if not permits.next_waiter(line) then return delete_turn(line) end
  local _, weight = require('groups').line_of(waiter.id)
  if turn.taken + 1 < (weight or 1) then write_turn(line, turn.position, turn.taken + 1) else move_turn(line, 1) end
end

return lines
