-- Takes the lock if it is free, and then counts its fencing token up and writes the attempt's id beside it.
-- KEYS: lock, fence (none: the lock is unfenced)
-- ARGV: owner, ttl ms, proposed token, fence ttl ms, id (none for a random owner)
-- Returns the request ID: granted as proposed; {1, token}: granted; {0, pttl, hash, name}: another owner's, a hash
--         that tells locks apart, and what its holder is called, if it has a name; {6, pttl, hash}: this owner's, but
--         another attempt's; {7, pttl, hash, name}: the key is done; {-2}: the attempt has ended.
-- The fence holds `counter`, `counter id`, or an id with a letter behind it that is no digit of ids: `h` for a lock that
-- is held, `x` for an attempt that has ended. Where a random owner's lock has ended, a blank may follow the counter.
--
-- Whatever fails leaves no lock behind. The fence is read and judged first, and a full server refuses the first write, which
-- is the lock. Only the write of the counter can fail behind that, and then the lock is deleted.
-- The last argument is the request ID. Every array that is returned begins with it.
local request = table.remove(ARGV)
local KEYS, ARGV, try = KEYS, ARGV, redis.pcall
local this, digits = ARGV[5], ARGV[3]
local fence = KEYS[2] and try('GET', KEYS[2]) or '0'
local token, last, refusal = digits + 0, tonumber(fence), nil
if not (last and last < token) then
  -- This is not the usual case: an id stands beside the counter, the clock is behind it, or it is no counter at all.
  if type(fence) == 'table' then return fence end
  local counter, id, state = string.match(fence .. ' ', '^(%d+) (%x*)([hx]?) ?$')
  token = counter and math.max(counter + 1, token)
  if not token or token > 9e15 then
    -- Above 2^53 numbers are not exact.
    refusal = redis.error_reply('ERR the fencing counter holds no usable number')
  elseif state == 'x' and id == this then
    -- What comes behind the undo of its own attempt must not take the lock: nobody would release it.
    refusal = {request, -2}
  else
    digits = string.format('%.0f', token)
  end
end
local taken = not refusal and try('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
if taken and taken.ok then
  if not KEYS[2] then return {request, 1, 0} end
  local counted = try('SET', KEYS[2], this and digits .. ' ' .. this or digits, 'PX', ARGV[4])
  if counted.ok then return digits == ARGV[3] and request or {request, 1, token} end
  redis.call('DEL', KEYS[1])
  return counted
end
local owner = redis.call('GET', KEYS[1])
if refusal and not owner then return refusal end
-- Whose a lock is can be told without the memory that it takes to set one.
if taken and not (owner and string.find(taken.err, 'OOM ', 1, true)) then
  -- Redis 6 puts the place in the script before the server's words.
  return redis.error_reply((string.gsub(taken.err, '^@user_script: %d+: %-', '')))
end
local counter, id = string.match(fence .. ' ', '^(%d+) (%x*)[hx]? ?$')
-- Without its counter, what was granted before cannot be granted again: the token would not grow.
if owner == ARGV[1] and id == (this or '') and (counter ~= '0' or not KEYS[2]) then return {request, 1, tonumber(counter)} end
local hash = string.sub(redis.sha1hex(owner .. ' ' .. (id or '')), 1, 8)
-- A holder's name, if there is one, is all that may be told of an owner token. A nil ends the reply before it.
local name = #owner < 256 and string.match(owner, '^\1?\1?([^/%c]+)/\1' .. string.rep('[%da-f]', 32) .. '$') or nil
local whose = owner == ARGV[1] and 6 or string.sub(owner, 1, 2) == '\1\1' and 7 or 0
return {request, whose, redis.call('PTTL', KEYS[1]), hash, name}
