-- Takes the lock if it is free, increments its fencing counter, and records the attempt's ID beside the counter.
--
-- KEYS: lock, fence (absent for an unfenced lock), turn (optional; see turn.lua)
-- ARGV: owner token, TTL in ms, proposed fencing token, TTL of the fence in ms, [attempt ID, [since]], request ID
--
-- The attempt ID is '' or absent for a random owner token. With `since`, the request takes the turn if it is the oldest
-- waiter. Without it, the request yields to any turn, and with IGNORE_TURNS it ignores turns.
--
-- Replies:
--   request ID                                    granted with the proposed token
--   {request ID, GRANTED, token}                  granted with another token
--   {request ID, OTHER_OWNER, pttl, hash, name}   held by another owner; `hash` identifies the lock, `name` its holder
--   {request ID, HAS_TURN, pttl, hash, name}      the same, and this request now has the turn
--   {request ID, YIELDED, ms, 'turn'}             free, but an older waiter has the turn for this long
--   {request ID, FOREIGN, pttl, hash}             held by another library, which publishes no release notice
--   {request ID, SAME_OWNER, pttl, hash}          held by another attempt of this owner
--   {request ID, DONE, pttl, hash, name}          the key is marked as done
--   {request ID, ATTEMPT_ENDED}                   this attempt has already been released
--   {request ID, NEEDS_TURN_KEY}                  nothing was done; the command must be repeated with the third key
--
-- An error never leaves a lock behind. The fence is validated before any write, and a full server refuses the first
-- write, which is the lock. Only the write of the fence can fail after that, and then the lock is deleted again.
--
-- Comments must be on lines of their own, in all scripts: such lines are removed before a script is sent.
--
-- Compatible servers have other Lua interpreters, so all scripts convert strings with `tonumber` before arithmetic or
-- `string.format`, and never write `tonumber(string.match(..))`. Some interpreters read a leading zero as octal in
-- arithmetic, do not convert the argument of `%.0f`, and return no value instead of nil from a failed match.

local OTHER_OWNER, GRANTED, ATTEMPT_ENDED = 0, 1, -2
local HAS_TURN, FOREIGN, NEEDS_TURN_KEY, YIELDED = 8, 9, 10, 11
-- The fence holds a counter, then optionally an attempt ID and its state: `h` (held) or `x` (ended). The pattern expects
-- a space to be appended to the value.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'
local STATE_ENDED = 'x'
-- Captures the flag that a waiter may have the turn; see turn.lua.
local TURN_FLAG_PATTERN = '^(0)%d'
-- Lua's numbers are exact up to 2^53.
local MAX_TOKEN = 9e15
-- The length of a fence that holds only a counter, which is a time in microseconds. A flag or an attempt ID adds to it.
local PLAIN_FENCE_LENGTH = 16
-- A missing fence reads as the counter 0.
local MISSING_FENCE = '0'
-- The value of `since` for a request that ignores turns.
local IGNORE_TURNS = '0'

local request_id = table.remove(ARGV)
local lock_key, fence_key, turn_key = KEYS[1], KEYS[2], KEYS[3]
local owner, ttl, proposal, fence_ttl, attempt_id, since = unpack(ARGV)
if attempt_id == '' then attempt_id = nil end

local fence = fence_key and redis.pcall('GET', fence_key) or MISSING_FENCE
if type(fence) == 'table' then return fence end

-- Choose the token. Usually the fence is a plain number below the proposal, and needs no parsing.
local token, token_text = tonumber(proposal), proposal
local plain_counter = tonumber(fence)
local refusal
if not plain_counter or plain_counter >= token then
  local counter, id, state = string.match(fence .. ' ', FENCE_PATTERN)
  token = counter and math.max(tonumber(counter) + 1, token)
  if not token or token > MAX_TOKEN then
    refusal = redis.error_reply('ERR the fencing counter holds no usable number')
  elseif state == STATE_ENDED and id == attempt_id then
    -- This acquire arrived after its own release. If it took the lock, no release would follow.
    refusal = {request_id, ATTEMPT_ENDED}
  else
    token_text = string.format('%.0f', token)
  end
end

local turn_flag, is_own_turn = #fence ~= PLAIN_FENCE_LENGTH and string.match(fence, TURN_FLAG_PATTERN) or '', false
local must_check_turn = since ~= IGNORE_TURNS and (turn_key or turn_flag ~= '')
if must_check_turn and not refusal and not redis.call('GET', lock_key) then
  if not turn_key then return {request_id, NEEDS_TURN_KEY} end
  local yield_ms
  yield_ms, turn_flag, is_own_turn = check_turn(turn_key, since, 'w', true)
  if yield_ms then return {request_id, YIELDED, yield_ms, 'turn'} end
end

-- `set` is false if the key exists.
local set = not refusal and redis.pcall('SET', lock_key, owner, 'NX', 'PX', ttl)
if set and set.ok then
  if not fence_key then return {request_id, GRANTED, 0} end
  local new_fence = attempt_id and token_text .. ' ' .. attempt_id or token_text
  local written = redis.pcall('SET', fence_key, turn_flag .. new_fence, 'PX', fence_ttl)
  if written.err then
    redis.call('DEL', lock_key)
    return written
  end
  -- Not earlier: after any write, a full server would have let the script take the lock.
  if is_own_turn then redis.pcall('DEL', turn_key) end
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

local counter, id, state = string.match(fence .. ' ', FENCE_PATTERN)
local is_this_attempt = value == owner and id == (attempt_id or '')
local has_lost_counter = fence_key and counter == MISSING_FENCE
-- A command that arrives twice gets the same grant. That needs the counter, or else the token would not grow.
if is_this_attempt and not has_lost_counter then return {request_id, GRANTED, tonumber(counter)} end

local conflict, hash, name = describe_holder(value, owner, id, state)
-- No notice would wake the waiter behind a foreign lock, so its turn would only hold back our other clients.
if turn_key and since and conflict ~= FOREIGN then
  if take_turn(turn_key, since, 'w', fence_key, fence) and conflict == OTHER_OWNER then conflict = HAS_TURN end
end
-- A nil name ends the array.
return {request_id, conflict, redis.call('PTTL', lock_key), hash, name}
