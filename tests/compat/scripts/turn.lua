-- The turn, by which a node lets the oldest waiter go first. This file is prepended to the scripts that acquire.
--
-- The turn key holds `<since><kind>`: when the waiter's request began, in microseconds, and `w` for a writer or `r` for
-- a reader. While it may exist, the fence has a leading zero (TURN_FLAG), so that an uncontended acquire need not read
-- it. A turn can only refuse a request, so mutual exclusion does not depend on it. If the key holds anything else, the
-- lock has no turns.
--
-- `since` is nil for a request that is too young to take the turn, and which is thus behind any waiter that has it.
--
-- The functions capture no variables, because that would cost the server time in every call of the script.

-- For a request that could take the lock: it is free, or readers have it and this is another. Returns for how many ms
-- the request must yield (or nil), the flag that its grant writes before the counter, and whether its grant deletes the
-- turn.
local function check_turn(turn_key, since, kind, is_free)
  -- The waiter may be dead, so once it could take the lock, it has only this long to do so.
  local GRACE_MS = 300
  local TURN_FLAG = '0'
  local stored = redis.pcall('GET', turn_key)
  local first, first_kind = string.match(type(stored) == 'string' and stored or '', '^(%d+)([rw])$')
  if not first then return nil, '', false end
  if first == since then return nil, '', true end
  local is_older = since and tonumber(since) < tonumber(first)
  if is_older or kind == 'r' and first_kind == 'r' then return nil, TURN_FLAG, false end
  -- See touch.lua.
  if redis.replicate_commands then redis.replicate_commands() end
  local pttl = redis.call('PTTL', turn_key)
  if pttl >= 0 and (pttl <= GRACE_MS or not is_free) then return pttl end
  redis.call('PEXPIRE', turn_key, GRACE_MS)
  return GRACE_MS
end

-- For a request that found the lock held. Gives it the turn unless an older waiter has it, and returns whether it did.
local function take_turn(turn_key, since, kind, fence_key, fence)
  -- Longer than the interval at which a waiter polls.
  local LEASE_MS = 3000
  local TURN_FLAG = '0'
  local stored = redis.pcall('GET', turn_key)
  local first = type(stored) == 'string' and string.match(stored, '^(%d+)[rw]$')
  if stored and not (first and tonumber(since) <= tonumber(first)) then return false end
  if not redis.pcall('SET', turn_key, since .. kind, 'PX', LEASE_MS).ok then return false end
  if string.find(fence, '^[1-9]') then redis.pcall('SET', fence_key, TURN_FLAG .. fence, 'KEEPTTL') end
  return true
end
