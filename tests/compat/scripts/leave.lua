-- Gives up the turn if this request has it; see turn.lua.
--
-- KEYS: lock, fence, turn
-- ARGV: when the request began, channel ('' to publish nothing), notice, request ID
--
-- Reply: request ID

-- Captures the rest of a fence that begins with the turn's flag.
local AFTER_TURN_FLAG_PATTERN = '^0(%d.*)'

local lock_key, fence_key, turn_key = unpack(KEYS)
local since, channel, notice, request_id = unpack(ARGV)

if string.sub(redis.call('GET', turn_key) or '', 1, -2) ~= since then return request_id end
redis.call('DEL', turn_key)

local unflagged = string.match(redis.call('GET', fence_key) or '', AFTER_TURN_FLAG_PATTERN)
if unflagged then redis.call('SET', fence_key, unflagged, 'KEEPTTL') end

-- Requests that yielded to the turn can go on only if the lock is free or shared. Otherwise its release wakes them.
local value = redis.call('GET', lock_key)
if channel ~= '' and (not value or string.find(value, '^readers \1')) then redis.pcall('PUBLISH', channel, notice) end
return request_id
