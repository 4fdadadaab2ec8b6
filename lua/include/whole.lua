-- Whole numbers. Keep these functions in this file: after an upgrade in place, a running 0.1.0 process loads the new
-- scripts with its own loader, which adds no prelude and has a fixed list of includes for jobs with limits.

-- A whole number as text. Lua's own tostring and .. print 14 digits and corrupt times and scores.
local function whole(n)
  return string.format('%d', n)
end

-- Stored numbers may be damaged, and a script must not fail on one after its first write.

-- The value of a stored non-negative integer, or nil.
local function natural(text)
  return text and #text <= 15 and (text == '0' or string.find(text, '^[1-9]%d*$')) and tonumber(text) or nil
end

-- HINCRBY that returns nil for a damaged value. The value stays, so that `batchq doctor` can report it.
local function add(key, field, n)
  local sum = redis.pcall('HINCRBY', key, field, n)
  if type(sum) == 'number' then return sum end
  if string.find(sum.err, 'not an integer') or string.find(sum.err, 'overflow') then return nil end
  return redis.call('HINCRBY', key, field, n) -- raises the same error, with a line number
end

-- The next number of a sequence. A damaged sequence restarts at 1, and the second result is then true.
local function advance(key, field)
  local n = add(key, field, '1')
  if n and n > 0 and n < 549755813888 then return n end
  redis.call('HSET', key, field, '1')
  return 1, true
end

-- For counters that only let a script skip work. A damaged one counts as not zero.
local function nonzero(text)
  return text and text ~= '0'
end
