-- The loader puts this check before every script, and defines FORMAT_VERSION and VERSION_KEY.
local queue_version = redis.call('GET', VERSION_KEY)
if queue_version and not (string.find(queue_version, '^[1-9]%d*$') and tonumber(queue_version) <= FORMAT_VERSION) then
  return redis.error_reply('BQVERSION ' .. (string.match(queue_version, '^%d+$') or 'invalid') .. ' ' .. VERSION_KEY)
end
