-- Raises the fencing counter of a lock that belongs to this attempt, and extends the lock. Never shortens an expiry.
--
-- KEYS: lock, fence (absent for an unfenced lock)
-- ARGV: owner token, TTL in ms (0 to leave the expiry), fencing token, TTL of the fence in ms, attempt ID ('' for a random
--       owner token), mode, request ID
--
-- Modes:
--   raise    for an attempt that does not hold the lock yet
--   extend   for a held lock; marks it as held in the fence
--   heal     like extend, and recreates a missing key
--   adopt    changes nothing unless the counter equals the token
--
-- Replies:
--   {request ID, OURS, counter, ttl}              the lock is this attempt's
--   {request ID, RESTORED, counter}               the key was missing and has been recreated
--   {request ID, conflict, pttl, hash, name}      OTHER_OWNER, SAME_OWNER, FOREIGN or DONE; see acquire.lua
--   {request ID, GONE}                            there is no lock
--   {request ID, ATTEMPT_ENDED}                   this attempt has already been released

local RESTORED, OURS, FOREIGN, GONE, ATTEMPT_ENDED = 1, 2, 9, -1, -2
-- See acquire.lua.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'
local MISSING_FENCE, TURN_FLAG_PATTERN = '0', '^(0)%d'
local STATE_HELD, STATE_ENDED = 'h', 'x'
local MAX_TOKEN = 9e15

-- Redis 6 with `lua-replicate-commands no` runs scripts on its replicas too, and so forbids writes after PTTL, whose result
-- differs there. This makes it replicate the writes instead, as later versions always do.
if redis.replicate_commands then redis.replicate_commands() end

local request_id = table.remove(ARGV)
local lock_key, fence_key = KEYS[1], KEYS[2]
-- Converting numbers is slow, so the texts are compared and passed on where possible.
local owner, ttl_text, token_text, fence_ttl, attempt_id, mode = unpack(ARGV)
local token, ttl = tonumber(token_text), tonumber(ttl_text)

local fence = fence_key and redis.call('GET', fence_key) or MISSING_FENCE
local counter, id, state = token, '', ''
if fence ~= token_text then
  counter, id, state = string.match(fence .. ' ', FENCE_PATTERN)
  counter = tonumber(counter)
end
if not counter or math.max(counter, token) > MAX_TOKEN then
  return redis.error_reply('ERR the fencing counter holds no usable number')
end

local value = redis.pcall('GET', lock_key)
if type(value) == 'table' then
  if not string.find(value.err, '^WRONGTYPE') then return value end
  -- A key of another type has replaced the lock. It has no value to hash, so 'type' identifies it.
  return {request_id, FOREIGN, redis.call('PTTL', lock_key), 'type'}
end
if value == owner and id == attempt_id then
  local pttl = redis.call('PTTL', lock_key)
  if mode == 'adopt' and counter ~= token then return {request_id, OURS, counter, pttl} end
  if ttl > 0 and ttl > pttl then redis.call('PEXPIRE', lock_key, ttl_text) end
elseif id == attempt_id and id ~= '' and state == STATE_ENDED then
  return {request_id, ATTEMPT_ENDED}
elseif value then
  local conflict, hash, name = describe_holder(value, owner, id, state)
  return {request_id, conflict, redis.call('PTTL', lock_key), hash, name}
elseif mode == 'heal' then
  redis.call('SET', lock_key, owner, 'PX', ttl_text)
  id, state = attempt_id, ''
else
  return {request_id, GONE}
end
local is_restored = not value

counter = math.max(counter, token)
if fence_key then
  -- Only a holder extends or heals. The state tells other attempts of this owner that they may join the lock.
  if counter == token and (mode == 'extend' or mode == 'heal') then state = STATE_HELD end
  local new_fence = counter == token and token_text or string.format('%.0f', counter)
  if id ~= '' then new_fence = new_fence .. ' ' .. id .. state end
  -- Keep the flag that a waiter may have the turn; see turn.lua.
  local turn_flag = string.match(fence, TURN_FLAG_PATTERN)
  if turn_flag then new_fence = turn_flag .. new_fence end
  -- The fence must outlive the lock, which cannot be identified without it.
  local fence_pttl = redis.call('PTTL', fence_key)
  if fence_pttl > tonumber(fence_ttl) then fence_ttl = fence_pttl end
  -- A full server refuses SET unless the script has already written something, so PEXPIRE comes first.
  local fence_exists = redis.pcall('PEXPIRE', fence_key, fence_ttl) == 1
  if not fence_exists or new_fence ~= fence then
    local written = redis.pcall('SET', fence_key, new_fence, 'PX', fence_ttl)
    if written.err then
      -- An error must not leave a new lock behind.
      if is_restored then redis.call('DEL', lock_key) end
      return written
    end
  end
end
if is_restored then return {request_id, RESTORED, counter} end
return {request_id, OURS, counter, ttl}
