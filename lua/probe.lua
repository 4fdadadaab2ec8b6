-- Fails if the server refuses the writes of scripts. It changes nothing, because its key never exists.
redis.call('SET', K.mark, '0', 'XX')
return 'ok'
