-- Raises the queue's format version. Call it before writing data that older code would handle wrongly.
local function require_version(version)
  assert(version <= FORMAT_VERSION, 'raise FORMAT_VERSION in version.py first')
  if version > tonumber(queue_version or 1) then
    redis.call('SET', VERSION_KEY, version)
    queue_version = version
  end
end
