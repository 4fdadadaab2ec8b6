-- Returns a page of a sorted set of jobs as ids and scores. It follows a score and an id, which may have been removed.
--
-- ARGV  1  the name of the set
--       2  the most jobs to return
--       3  1 for descending order, or 0
--       4  the score
--       5  the id, or '' to start with the first job that has the score
--       6  how many jobs to skip
local sets = {prioritized = K.prioritized, delayed = K.delayed, dead = K.dead, completed = K.completed}
local key, count, is_descending, bound_text, id = sets[ARGV[1]], tonumber(ARGV[2]), ARGV[3] == '1', ARGV[4], ARGV[5]
local numbers = require('numbers')

-- Redis orders equal scores by bytes, but Lua's `<` follows the server's locale.
local function is_less(left, right)
  for i = 1, math.min(#left, #right) do
    local difference = string.byte(left, i) - string.byte(right, i)
    if difference ~= 0 then return difference < 0 end
  end
  return #left < #right
end

local function range(first, last)
  first, last = numbers.format(first), numbers.format(last)
  if is_descending then return redis.call('ZRANGE', key, first, last, 'REV', 'WITHSCORES') end
  return redis.call('ZRANGE', key, first, last, 'WITHSCORES')
end

local function follows_id(member)
  if is_descending then return is_less(member, id) end
  return is_less(id, member)
end

local low
if is_descending then
  low = redis.call('ZCOUNT', key, '(' .. bound_text, '+inf')
else
  low = redis.call('ZCOUNT', key, '-inf', '(' .. bound_text)
end
if id ~= '' then
  local high = low + redis.call('ZCOUNT', key, bound_text, bound_text)
  while low < high do
    local middle = math.floor((low + high) / 2)
    if follows_id(range(middle, middle)[1]) then high = middle else low = middle + 1 end
  end
end
local first = low + ARGV[6]
return range(first, first + count - 1)
