-- Returns the number of ready jobs, and the totals of completed, retried and dead ones.
return {require('ready').count(), unpack(redis.call('HMGET', K.meta, 'completed', 'retried', 'dead'))}
