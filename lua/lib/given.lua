-- The ids that callers have chosen. An id's score in `given` also holds a code for its job's handler, as
-- batchq/core/jobs/dropped.py defines it. It is NOT_ENDED minus the code while the job is stored, and then the time of the
-- job's removal minus code / CODES. The code 0 stands for an unknown handler.
local given = {}

local NOT_ENDED, CODES = 9007199254740991, 2048
local codes = {}

function given.code_of_body(body)
  local name = string.match(body, '"job":"([^"!]*)') or ''
  codes[name] = codes[name] or tonumber(string.sub(redis.sha1hex(name), 1, 6), 16) % (CODES - 1) + 1
  return codes[name]
end

function given.code_of_score(score)
  if score > NOT_ENDED - CODES then return NOT_ENDED - score end
  return (math.ceil(score) - score) * CODES
end

function given.add(id, code)
  redis.call('ZADD', K.given, string.format('%.0f', NOT_ENDED - code), id)
end

-- Starts the time for which the ids of these deleted jobs are remembered.
function given.retire(ids)
  local now_ms, members = require('clock').ms, {}
  for i, score in ipairs(redis.call('ZMSCORE', K.given, unpack(ids))) do
    if score then
      local fraction = given.code_of_score(tonumber(score)) / CODES
      members[#members + 1], members[#members + 2] = string.format('%.11f', now_ms - fraction), ids[i]
    end
  end
  if #members > 0 then redis.call('ZADD', K.given, unpack(members)) end
end

return given
