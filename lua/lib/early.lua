-- Makes delayed jobs ready before they are due.
local clock, delayed, notes, ready = require('clock'), require('delayed'), require('notes'), require('ready')
local record, rows = require('record'), require('rows')
local early = {}

function early.check()
  notes.check()
  delayed.check()
  ready.check()
end

-- Takes jobs out of the delayed set. The caller passes them to `push`.
function early.remove(ids)
  if #ids == 0 then return end
  delayed.remove_all(ids) -- allowed at maxmemory
  -- Lag counts from the later of the row's due time and the note's retry time, so neither may be in the future.
  for i, note in ipairs(notes.read(ids)) do
    if note.since > clock.ms then
      note.since = clock.ms
      notes.write({ids[i]}, {note})
    end
    local row = note.row or rows.read(ids[i])
    local _, due_ms = record.times(row)
    if due_ms and due_ms > clock.ms then rows.replace(ids[i], record.with_due_time(row, clock.ms), note) end
  end
end

function early.push(ids)
  if #ids == 0 then return end
  ready.push(require('steps').split_resumed(ids))
  require('meta').add('promoted', #ids)
  require('notify').worker()
end

return early
