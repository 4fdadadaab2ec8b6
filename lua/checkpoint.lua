-- checkpoint: saves an active job's cursor and progress, if the caller holds its newest claim.
--
-- KEYS  1 active       SET     ids that this worker holds
--       2 attempts     HASH    id -> fencing token
--       3 checkpoints  HASH    id -> '<sequence> <token> <worker>\n<data>'
-- ARGV  1 id
--       2 token
--       3 worker
--       4 sequence     grows within a claim, so that a delayed duplicate cannot undo a later save
--       5 data
--
-- Returns ok | stale
local active, attempts, checkpoints = unpack(KEYS, 1, 3)
local id, token, worker, sequence, data = unpack(ARGV)

if redis.call('SISMEMBER', active, id) == 0 or redis.call('HGET', attempts, id) ~= token then return {'stale'} end
local claim = token .. ' ' .. worker
local saved, saved_by = string.match(redis.call('HGET', checkpoints, id) or '', '^(%d+) ([^\n]*)')
if saved_by ~= claim or tonumber(saved) < tonumber(sequence) then
  redis.call('HDEL', checkpoints, '') -- a first write that is allowed at maxmemory
  redis.call('HSET', checkpoints, id, sequence .. ' ' .. claim .. '\n' .. data)
end
return {'ok'}
