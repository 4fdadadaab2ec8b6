-- The `active` keys of the workers in ARGV[first..], or nil if those are not exactly the workers that have a lease.
local function active_keys(leases, first)
  if redis.call('ZCARD', leases) ~= #ARGV - first + 1 then return nil end
  local keys = {}
  for i = first, #ARGV do
    if not redis.call('ZSCORE', leases, ARGV[i]) then return nil end
    keys[#keys + 1] = KEYS[#KEYS - #ARGV + i]
  end
  return keys
end
