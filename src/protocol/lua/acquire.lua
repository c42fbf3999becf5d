-- Takes the lock if it is free, increments its fencing counter, and records the attempt's ID beside the counter.
--
-- KEYS: lock, fence (absent for an unfenced lock)
-- ARGV: owner token, TTL in ms, proposed fencing token, TTL of the fence in ms, attempt ID (absent for a random owner
--       token), request ID
--
-- Replies:
--   request ID                                    granted with the proposed token
--   {request ID, GRANTED, token}                  granted with another token
--   {request ID, OTHER_OWNER, pttl, hash, name}   held by another owner; `hash` identifies the lock, `name` its holder
--   {request ID, SAME_OWNER, pttl, hash}          held by another attempt of this owner
--   {request ID, DONE, pttl, hash, name}          the key is marked as done
--   {request ID, ATTEMPT_ENDED}                   this attempt has already been released
--
-- An error never leaves a lock behind. The fence is validated before any write, and a full server refuses the first
-- write, which is the lock. Only the write of the fence can fail after that, and then the lock is deleted again.
--
-- Comments must be on lines of their own, in all scripts: such lines are removed before a script is sent.

local OTHER_OWNER, GRANTED, SAME_OWNER, DONE, ATTEMPT_ENDED = 0, 1, 6, 7, -2
-- The fence holds a counter, then optionally an attempt ID and its state: `h` (held) or `x` (ended). The pattern expects
-- a space to be appended to the value.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'
local STATE_ENDED = 'x'
local DONE_MARK = '\1\1'
-- Lua's numbers are exact up to 2^53.
local MAX_TOKEN = 9e15
-- A longer value has no holder name in it, and is not searched for one.
local MAX_VALUE_LENGTH = 255

local request_id = table.remove(ARGV)
local lock_key, fence_key = KEYS[1], KEYS[2]
local owner, ttl, proposal, fence_ttl, attempt_id = unpack(ARGV)

local fence = fence_key and redis.pcall('GET', fence_key) or '0'
if type(fence) == 'table' then return fence end

-- Choose the token. Usually the fence is a plain number below the proposal, and needs no parsing.
local token, token_text = tonumber(proposal), proposal
local plain_counter = tonumber(fence)
local refusal
if not plain_counter or plain_counter >= token then
  local counter, id, state = string.match(fence .. ' ', FENCE_PATTERN)
  token = counter and math.max(counter + 1, token)
  if not token or token > MAX_TOKEN then
    refusal = redis.error_reply('ERR the fencing counter holds no usable number')
  elseif state == STATE_ENDED and id == attempt_id then
    -- This acquire arrived after its own release. If it took the lock, no release would follow.
    refusal = {request_id, ATTEMPT_ENDED}
  else
    token_text = string.format('%.0f', token)
  end
end

-- `set` is false if the key exists.
local set = not refusal and redis.pcall('SET', lock_key, owner, 'NX', 'PX', ttl)
if set and set.ok then
  if not fence_key then return {request_id, GRANTED, 0} end
  local new_fence = attempt_id and token_text .. ' ' .. attempt_id or token_text
  local written = redis.pcall('SET', fence_key, new_fence, 'PX', fence_ttl)
  if written.err then
    redis.call('DEL', lock_key)
    return written
  end
  if token_text == proposal then return request_id end
  return {request_id, GRANTED, token}
end

-- The lock was not taken. If it is held, report that in preference to a refusal or to a full server.
local value = redis.call('GET', lock_key)
if refusal and not value then return refusal end
if set and not (value and string.find(set.err, 'OOM ', 1, true)) then
  -- Redis 6 prefixes the error with the script's line number.
  return redis.error_reply((string.gsub(set.err, '^@user_script: %d+: %-', '')))
end

local counter, id = string.match(fence .. ' ', FENCE_PATTERN)
local is_this_attempt = value == owner and id == (attempt_id or '')
local has_lost_counter = fence_key and counter == '0'
-- A command that arrives twice gets the same grant. That needs the counter, or else the token would not grow.
if is_this_attempt and not has_lost_counter then return {request_id, GRANTED, tonumber(counter)} end

local conflict = OTHER_OWNER
if value == owner then
  conflict = SAME_OWNER
elseif string.sub(value, 1, #DONE_MARK) == DONE_MARK then
  conflict = DONE
end
-- An owner token is a secret. Only its hash and, if it has exactly our format, the holder's name leave the server.
local hash = string.sub(redis.sha1hex(value .. ' ' .. (id or '')), 1, 8)
local name
if #value <= MAX_VALUE_LENGTH then
  name = string.match(value, '^\1?\1?([^/%c]+)/\1' .. string.rep('[%da-f]', 32) .. '$')
end
-- A nil name ends the array.
return {request_id, conflict, redis.call('PTTL', lock_key), hash, name}
