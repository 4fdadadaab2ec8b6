-- Updates or deletes a workflow's record, if it still has the expected version.
--
-- KEYS  1 workflow      HASH    the record; `v` is its version
--       2 workflows     ZSET    ids in lexical order
--       3 workflow_due  ZSET    workflow -> when a master next looks at it, ms
--       4 timer         LIST    notifications for masters
-- ARGV  1 id
--       2 expected      version, or '' if the record must not exist
--       3 version       the new one, or '' to delete the record
--       4 due_in        ms
--       5 notify        0 | 1
--       6 is_new        1: refuse at maxmemory
--       7.. field, value ('' deletes the field)
--
-- Returns ok | conflict
--! include clock
--! include whole
--! include hint
local workflow, workflows, due, timer = unpack(KEYS, 1, 4)
local id, expected, version = unpack(ARGV, 1, 3)

local stored = redis.call('HGET', workflow, 'v') or ''
if stored ~= expected then return {stored == version and 'ok' or 'conflict'} end
--! check all
if version == '' then
  redis.call('DEL', workflow)
  redis.call('ZREM', workflows, id)
  redis.call('ZREM', due, id)
  return {'ok'}
end
if ARGV[6] == '0' then redis.call('HDEL', workflow, '') end -- a first write that is allowed at maxmemory
for first = 7, #ARGV, 960 do
  redis.call('HSET', workflow, unpack(ARGV, first, math.min(first + 959, #ARGV)))
end
for at = 7, #ARGV, 2 do
  if ARGV[at + 1] == '' then redis.call('HDEL', workflow, ARGV[at]) end
end
redis.call('HSET', workflow, 'v', version)
if expected == '' then redis.call('ZADD', workflows, 0, id) end
redis.call('ZADD', due, whole(due_ms(clock()) + tonumber(ARGV[4])), id)
if ARGV[5] == '1' then hint(timer, 1) end
return {'ok'}
