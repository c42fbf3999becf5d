-- Reads a lock and its fence. Writes nothing.
--
-- KEYS: lock, fence (absent for an unfenced lock)
-- ARGV: request ID
--
-- Reply: {request ID, INSPECTED, value or '', pttl, counter, attempt ID, state, fence pttl, [flag]}. A pttl is
-- NO_SUCH_KEY if its key does not exist. The flag is present if a waiter may have the turn; see turn.lua.

local INSPECTED = 4
local NO_SUCH_KEY = -2
-- See acquire.lua.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'
local MISSING_FENCE, TURN_FLAG_PATTERN = '0', '^(0)%d'

local request_id = table.remove(ARGV)
local lock_key, fence_key = KEYS[1], KEYS[2]

local fence = fence_key and redis.call('GET', fence_key) or MISSING_FENCE
local counter, id, state = string.match(fence .. ' ', FENCE_PATTERN)
local value = redis.call('GET', lock_key) or ''
local fence_pttl = fence_key and redis.call('PTTL', fence_key) or NO_SUCH_KEY
-- A nil flag ends the array.
local turn_flag = string.match(fence, TURN_FLAG_PATTERN)
return {request_id, INSPECTED, value, redis.call('PTTL', lock_key), tonumber(counter), id, state, fence_pttl, turn_flag}
