-- Whether a master has anything to do on a queue, apart from deleting expired bookkeeping.
local work = {}

-- A damaged key counts as work, and must not fail the caller.
function work.is_due(within_ms)
  local timed = {K.delayed, K.workflow_due, K.visits, K.deadlines, K.override_ends, K.batch_leases}
  local left = redis.call('EXISTS', K.pending, K.prioritized, K.turns, K.outbox, K.passes, unpack(timed))
  for _, key in ipairs(timed) do
    if left == 0 then break end
    local score = tonumber(redis.pcall('ZRANGE', key, 0, 0, 'WITHSCORES')[2])
    if score then
      if score / (key == K.delayed and 4096 or 1) <= require('clock').after(within_ms) then return true end
      left = left - 1
    end
  end
  return left > 0
end

return work
