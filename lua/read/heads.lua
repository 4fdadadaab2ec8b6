-- Reads the start of each job. Stops after 4 MiB, so that a run of large jobs does not block the server.
--
-- KEYS  1 rows         HASH    id -> serialized job, possibly preceded by its note
--       2 notes        HASH    id -> attempt metadata and errors
--       3 batched      HASH    id -> batch
-- ARGV  1 length       bytes to return of each job
--       2.. id
--
-- Returns one value per job read: its row, or {start of the row, size, first two lines of the note, batch}
local length, budget, out = tonumber(ARGV[1]), 4194304, {}
local notes = redis.call('HMGET', KEYS[2], unpack(ARGV, 2))
local batches = redis.call('EXISTS', KEYS[3]) == 1 and redis.call('HMGET', KEYS[3], unpack(ARGV, 2)) or {}
for n = 1, #ARGV - 1 do
  local row = redis.call('HGET', KEYS[1], ARGV[n + 1]) or ''
  if #row > length or notes[n] or batches[n] then
    local note = notes[n] or ''
    local second_end = string.find(note, '\n', (string.find(note, '\n', 1, true) or 0) + 1, true)
    out[n] = {string.sub(row, 1, length), #row, string.sub(note, 1, second_end or -1), batches[n] or ''}
  else
    out[n] = row
  end
  budget = budget - #row
  if budget < 0 then break end
end
return out
