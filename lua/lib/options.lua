-- The part of `insert` for jobs with options, which batchq/stores/redis/codec.py encodes:
--
--   delay, at  a delay from the call, or a due time
--   priority   if not 0
--   given      the caller supplied the id
--   spare      the id to use if a stored job has the first one
--   batch      the batch that the job joins
--   policy     the body starts with a policy, see lib/policies.lua
--   carried    {attempts, note, checkpoint, journal} of a job from another store, whose body starts with its times
local clock, record = require('clock'), require('record')
local options = {}

-- Returns the score of an entry in `given`, unless it is too old.
local function remembered(id, remember_ms)
  local score = tonumber(redis.call('ZSCORE', K.given, id))
  return score and clock.ms - score < remember_ms and score
end

-- Whether the job with this id was cancelled or purged before it ended, or is being cancelled.
local function is_cancelled(id, is_stored, remember_ms)
  if not is_stored then return remembered('\n' .. id, remember_ms) end
  return require('notes').parse(redis.call('HGET', K.notes, id)).cancel
end

-- Returns the jobs whose ids are new, or nil and a refusal.
local function read_jobs(plan, args, first, stored, call)
  -- The jobs of one call mostly share their options.
  local jobs, seen, decoded = {}, {}, {[''] = {}}
  for n, row in ipairs(stored) do
    local id, body, text = unpack(args, first + 3 * n - 3, first + 3 * n - 1)
    decoded[text] = decoded[text] or cjson.decode(text)
    local given = decoded[text]
    if row and given.spare then id, row = given.spare, redis.call('HGET', K.rows, given.spare) end
    local code = given.given and require('given').code_of_body(body) or 0
    local score = given.given and remembered(id, call.remember_ms)
    if row or seen[id] or score then
      plan.known[#plan.known + 1] = n
      local holders_code = seen[id] or score and require('given').code_of_score(score) or 0
      if code ~= 0 and holders_code ~= 0 and holders_code ~= code then
        plan.foreign[#plan.foreign + 1] = n
      elseif given.given and is_cancelled(id, row, call.remember_ms) then
        plan.cancelled[#plan.cancelled + 1] = n
      end
    else
      -- A job with a delay is always delayed first, even if the delay has passed since the call.
      local due_ms = given.delay and clock.after(given.delay, call.us) or (given.at or 0) > clock.ms and given.at
      if due_ms and due_ms > clock.MAX_MS then return nil, {'late', n} end
      seen[id] = code
      jobs[#jobs + 1] = {position = n, id = id, body = body, options = given, due_ms = due_ms, code = code}
    end
  end
  return jobs
end

-- Finds the new jobs that have a group or a sequence.
local function plan_order(plan, jobs)
  local grouped, sequenced = {}, {}
  for _, job in ipairs(jobs) do
    if job.policy.group and not job.holder then grouped[#grouped + 1] = job end
    if job.policy.sequence and not job.holder then sequenced[#sequenced + 1] = job end
  end
  if #grouped > 0 then
    require('groups').check()
    plan.grouped, plan.is_sorted = grouped, true
  end
  if #sequenced > 0 then
    require('sequences').check()
    require('sequences').plan(sequenced)
    plan.sequenced = sequenced
  end
end

local function check_batches(plan)
  for id in pairs(plan.batches) do
    local problem = require('batches').refusal(id)
    if problem then return {problem, id} end
    require('batches').check()
  end
end

-- Fills in `insert`'s plan, or returns a refusal. `stored` has the existing row of each id, or false.
function options.plan(plan, args, first, stored, call)
  call.us = math.min(call.us or clock.us, clock.us)
  plan.cancelled, plan.foreign = {}, {}
  local jobs, refusal = read_jobs(plan, args, first, stored, call)
  if not jobs then return refusal end
  local with_policy = {}
  for _, job in ipairs(jobs) do
    if job.options.policy or job.options.carried then with_policy[#with_policy + 1] = job end
  end
  if #with_policy > 0 then
    plan.policies = require('policies').plan(with_policy, call)
    plan_order(plan, with_policy)
  end

  plan.jobs, plan.duplicates, plan.delayed, plan.due_times, plan.batches = {}, {}, {}, {}, {}
  -- The enqueue time is that of the call, so that a due time is exactly one delay later.
  local called_ms = math.floor(call.us / 1000)
  local ready_head, has_carried = record.head(called_ms), false
  for _, job in ipairs(jobs) do
    local id, given = job.id, job.options
    if job.holder then
      plan.duplicates[#plan.duplicates + 1], plan.duplicates[#plan.duplicates + 2] = job.position, job.holder
    else
      local head = given.carried and '{' or job.due_ms and record.head(called_ms, job.due_ms) or ready_head
      plan.jobs[#plan.jobs + 1], plan.rows[#plan.rows + 1], plan.rows[#plan.rows + 2] = job, id, head .. job.body
      if job.is_blocked then
        plan.blocked = plan.blocked + 1
      elseif job.due_ms then
        plan.delayed[#plan.delayed + 1], plan.due_times[#plan.due_times + 1] = id, job.due_ms
      else
        plan.ready[#plan.ready + 1] = id
      end
      if given.batch then
        plan.batches[given.batch] = plan.batches[given.batch] or {}
        table.insert(plan.batches[given.batch], id)
      end
      plan.is_sorted, has_carried = plan.is_sorted or given.priority, has_carried or given.carried
    end
  end

  if #plan.delayed > 0 then check_types(K.delayed) end
  if has_carried then check_types(K.attempts, K.notes, K.checkpoints) end
  -- `is_sorted`: a job has a priority or a group.
  if plan.is_sorted then require('ready').check() end
  return check_batches(plan)
end

-- Puts the jobs of a plan without options into one batch, or returns a refusal.
function options.plan_batch(plan, id)
  plan.jobs, plan.delayed, plan.batches = {}, {}, {[id] = plan.ready}
  return check_batches(plan)
end

-- Returns a refusal if the plan exceeds `max_pending`. An empty queue accepts a call of any size.
function options.check_limit(plan, max_pending)
  local added = #plan.ready + plan.blocked
  if added == 0 then return nil end
  local pending = require('ready').count() + require('delayed').count_blocked()
  return pending > 0 and pending + added > max_pending and {'full', pending}
end

local function restore_carried(id, carried)
  if carried.attempts ~= '0' then redis.call('HSET', K.attempts, id, carried.attempts) end
  if carried.checkpoint ~= '' then redis.call('HSET', K.checkpoints, id, carried.checkpoint) end
  if carried.journal then require('steps').restore(id, carried.journal) end
  if carried.note ~= '' then
    local notes = require('notes')
    local note = notes.parse(carried.note)
    note.row = notes.read({id})[1].row
    notes.write({id}, {note})
  end
end

-- Runs after the rows are stored.
function options.apply(plan)
  for _, job in ipairs(plan.jobs) do
    local given = job.options
    if given.priority then redis.call('HSET', K.priority, job.id, given.priority) end
    if given.given then require('given').add(job.id, job.code) end
    if given.carried then restore_carried(job.id, given.carried) end
  end
  if plan.grouped or plan.sequenced then require('meta').enable_ordering() end
  if plan.grouped then require('groups').assign(plan.grouped) end
  if plan.sequenced then require('sequences').join(plan.sequenced) end
  for id, members in pairs(plan.batches) do require('batches').join(id, members) end
  if #plan.delayed > 0 then require('delayed').add(plan.delayed, plan.due_times) end
  if plan.policies then require('policies').apply(plan.policies) end
  if plan.is_sorted then require('ready').push(plan.ready) end
end

return options
