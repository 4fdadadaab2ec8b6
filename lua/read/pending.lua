-- Returns a page of the list `pending`. Its positions shift as jobs leave, so a page is found by its anchors: checksums
-- of its first job, and of some jobs before that. The page starts at the former, or after the nearest of the others.
--
-- ARGV  1  the most jobs to return
--       2  the first position to search
--       3  how many positions to search, or 0 to start the page at that position
--       4  the anchors
--
-- Returns {length of the list} if no anchor was found, and otherwise {next position, its anchors or '' at the end, ids}.
local numbers = require('numbers')
local count, start, span, anchors = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]

-- How far the anchors are before the page. The distant ones limit the repeats if all the near ones leave.
local DISTANCES = {0, 1, 2, 3, 4, 8, 32, 128, 1024, 16384}
local DIGITS = 6

local function checksum(text)
  return string.sub(redis.sha1hex(text), 1, DIGITS)
end

-- A job that has left and returned is at another place. It then has another token, or other times in its row.
local function anchor_of(id)
  local token = redis.call('HGET', K.attempts, id) or ''
  local row = redis.call('HGET', K.rows, id) or ''
  return checksum(id) .. checksum(id .. ' ' .. token .. string.sub(row, 1, 64))
end

local function range(first, length)
  return redis.call('LRANGE', K.pending, numbers.format(first), numbers.format(first + length - 1))
end

local function find_page()
  local first_anchor = string.sub(anchors, 1, 2 * DIGITS)
  local by_checksum = {}
  for i = 1, #anchors, 2 * DIGITS do
    by_checksum[string.sub(anchors, i, i + DIGITS - 1)] = string.sub(anchors, i, i + 2 * DIGITS - 1)
  end
  local ids = range(start, span)
  for i = #ids, 1, -1 do
    local anchor = by_checksum[checksum(ids[i])]
    if anchor and anchor == anchor_of(ids[i]) then
      return anchor == first_anchor and start + i - 1 or start + i
    end
  end
end

local length = redis.call('LLEN', K.pending)
if span > 0 then start = find_page() end
if not start then return {length} end

local following, new_anchors = start + count, {}
for _, distance in ipairs(DISTANCES) do
  if following < length and distance <= following then
    new_anchors[#new_anchors + 1] = anchor_of(range(following - distance, 1)[1])
  end
end
return {following, table.concat(new_anchors), range(start, count)}
