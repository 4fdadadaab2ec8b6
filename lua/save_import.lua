-- Stores one page of an import's record. A full server refuses it.
--
-- ARGV  the import's id, the page's number, its content, and optionally the content that it must have had
-- Reply 1, or 0 if the page had other content
local replies = require('replies')
if replies.earlier then return replies.earlier end

local id, page, data, expected = unpack(ARGV)
check_types(K.imports)
if expected and expected ~= (redis.call('HGET', K.import_pages, id .. ' ' .. page) or '') then return replies.save(0) end
redis.call('HSET', K.import_pages, id .. ' ' .. page, data)
if page == '0' then redis.call('ZADD', K.imports, require('numbers').format(require('clock').ms), id) end
return replies.save(1)
