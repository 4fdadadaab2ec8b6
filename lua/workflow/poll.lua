-- Reads the outbox and the workflows that are due.
--
-- KEYS  1 outbox        ZSET    entries, scored by their sequence number
--       2 workflow_due  ZSET    workflow -> when a master next looks at it, ms
-- ARGV  1 after         sequence number
--       2 skip          number of due workflows to leave out
--       3 limit
--
-- Returns {entry, sequence number, ...}, {workflow, ...}
--! include clock
--! include whole
return {
  redis.call('ZRANGEBYSCORE', KEYS[1], '(' .. ARGV[1], '+inf', 'WITHSCORES', 'LIMIT', 0, ARGV[3]),
  redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', whole(due_ms(clock())), 'LIMIT', ARGV[2], ARGV[3]),
}
