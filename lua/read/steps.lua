-- Reads a part of a job's journal.
--
-- ARGV  the job's id, the number of entries to skip, and the limits of the entries' number and size
--
-- Returns the time, the journal's length, and the entries.
local steps = require('steps')
local id, skipped, size = ARGV[1], ARGV[2] + 0, 0

local length = steps.length(id)
local entries = {}
for position = skipped + 1, math.min(length, skipped + ARGV[3]) do
  entries[#entries + 1] = steps.entry(id, position)
  size = size + #entries[#entries]
  if size >= ARGV[4] + 0 then break end
end
return {require('clock').ms, length, entries}
