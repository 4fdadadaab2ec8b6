-- Returns the time in microseconds, and the queue's total of enqueued jobs or nil.
return {require('numbers').format(require('time')), redis.call('HGET', K.meta, 'enqueued')}
