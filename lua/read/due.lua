-- Returns 1 if the queue has work for a master within ARGV[1] ms, and otherwise 0.
return require('work').is_due(tonumber(ARGV[1])) and 1 or 0
