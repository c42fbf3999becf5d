-- Reads a lock and its fence. Writes nothing.
--
-- KEYS: lock, fence (absent for an unfenced lock)
-- ARGV: request ID
--
-- Reply: {request ID, INSPECTED, value or '', pttl, counter, attempt ID, state}. The pttl is -2 if there is no lock.

local INSPECTED = 4
-- See acquire.lua.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'

local request_id = table.remove(ARGV)
local lock_key, fence_key = KEYS[1], KEYS[2]

local fence = fence_key and redis.call('GET', fence_key) or '0'
local counter, id, state = string.match(fence .. ' ', FENCE_PATTERN)
local value = redis.call('GET', lock_key) or ''
return {request_id, INSPECTED, value, redis.call('PTTL', lock_key), tonumber(counter), id, state}
