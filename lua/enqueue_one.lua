-- enqueue.lua for one job without options, which is the call that a web request waits for.
--
-- ARGV  1     the call's sequence number in its stream, whose last number is in K.mark
--       2     how long the stream is remembered, in ms
--       3, 4  the job's id and body
--       5     its spare id, or ''
--
-- Returns what enqueue.lua would.
if (require('numbers').parse(redis.call('GET', K.mark)) or -1) >= ARGV[1] + 0 then return {'again', {}, {}, {}, {}} end

local is_new = require('insert').one(ARGV[3], ARGV[4])
if not is_new and ARGV[5] ~= '' then is_new = require('insert').one(ARGV[5], ARGV[4]) end
redis.call('SET', K.mark, ARGV[1], 'PX', ARGV[2])
return is_new and {'ok'} or {'ok', {1}, {}, {}, {}}
