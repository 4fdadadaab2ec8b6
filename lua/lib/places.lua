-- The positions of woken jobs in the queue. spool/engine/places.py has the same rules, and explains them.
local places = {}

places.MAX_SHORT_LIST, places.SEARCHED = 10, 40
local STRIDE, BEFORE_GAP = 4, 1

-- Reserves positions for a list of `count` jobs behind all woken ones, which count up from `origin`.
-- Returns a function from 1..count to them.
function places.at_back(count, origin)
  local reserved = STRIDE * (count + 1)
  local last_used = require('meta').next('arrival', reserved) - reserved
  local base = last_used - last_used % STRIDE
  if count > places.MAX_SHORT_LIST then base = base + BEFORE_GAP end
  return function(n) return origin + (base + STRIDE * n) % (origin / 2) end
end

-- Takes the ascending positions of woken jobs. Returns the first gap between them, or nil.
function places.first_gap(used)
  for i = 1, #used - 1 do
    if used[i] % STRIDE == BEFORE_GAP and used[i + 1] > used[i] + 1 then return used[i] + 1 end
  end
  return nil
end

return places
