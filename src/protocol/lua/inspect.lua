-- Looks, and changes nothing.
-- KEYS: lock, fence (none: the lock is unfenced)
-- Returns {4, value or '', pttl, counter, id, letter}; a pttl of -2 says that there is no lock.
-- The last argument is the request ID. Every array that is returned begins with it.
local request = table.remove(ARGV)
local fence = (KEYS[2] and redis.call('GET', KEYS[2]) or '0') .. ' '
local counter, id, state = string.match(fence, '^(%d+) (%x*)([hx]?) ?$')
return {request, 4, redis.call('GET', KEYS[1]) or '', redis.call('PTTL', KEYS[1]), tonumber(counter), id, state}
