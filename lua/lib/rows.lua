-- Reads and replaces single stored jobs.
local notes = require('notes')
local rows = {}

function rows.exists(id)
  return redis.call('HEXISTS', K.rows, id) == 1
end

function rows.has_ended(id)
  return redis.call('ZSCORE', K.dead, id) or redis.call('ZSCORE', K.completed, id)
end

-- Returns '' if the job does not exist.
function rows.read(id)
  return (notes.split(redis.call('HGET', K.rows, id) or ''))
end

-- Keeps the job's note. Pass it if it has been read already.
function rows.replace(id, row, note)
  note = note or notes.read({id})[1]
  if note.was_inline then
    note.row = row
    notes.write({id}, {note})
  else
    redis.call('HSET', K.rows, id, row)
  end
end

return rows
