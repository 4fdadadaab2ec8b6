-- Postpones the expiry of those completed jobs whose batch has not ended, or has ended less than a period ago.
--
-- ARGV  1    the period, in ms
--       2    when to examine the jobs of an unfinished batch again, in ms from now
--       3..  the ids of the jobs
--
-- Returns the ids of the postponed jobs.
local batches, clock, numbers = require('batches'), require('clock'), require('numbers')
local ids, expiry_of, held, members = {unpack(ARGV, 3)}, {}, {}, {}

for n, batch_id in ipairs(redis.call('HMGET', K.batched, unpack(ids))) do
  if batch_id and not expiry_of[batch_id] then
    local batch = batches.read(batch_id)
    expiry_of[batch_id] = 0
    if batch then expiry_of[batch_id] = batches.is_over(batch) and batch.ended + ARGV[1] or clock.ms + ARGV[2] end
  end
  if batch_id and expiry_of[batch_id] > clock.ms then
    held[#held + 1] = ids[n]
    members[#members + 1], members[#members + 2] = numbers.format(expiry_of[batch_id]), ids[n]
  end
end
if #held > 0 then
  check_types(K.completed)
  require('meta').allow_writes()
  redis.call('ZADD', K.completed, 'XX', 'GT', unpack(members))
end
return held
