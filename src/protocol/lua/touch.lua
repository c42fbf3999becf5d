-- Raises the fencing counter and extends, heals or adopts, only for the owner and the attempt.
-- KEYS: lock, fence (none: the lock is unfenced)
-- ARGV: owner, ttl ms (0: leave the expiry), token, fence ttl ms, id ('' for a random owner),
--       'raise' | 'extend' | 'heal' | 'adopt'
-- Returns {2, counter, pttl}: this lock; {1, counter}: put back; {0, pttl, hash, name}: another owner's lock, with its
--         holder's name if it has one; {6, pttl, hash}: another attempt's; {-1}: gone; {-2}: the attempt has ended.
-- What PTTL says is not the same on a replica. Redis 6 with `lua-replicate-commands no`, which has replicas run the
-- script, allows no write after it, unless it is told to send them the writes instead. Others always do.
if redis.replicate_commands then redis.replicate_commands() end
-- The last argument is the request ID. Every array that is returned begins with it.
local request = table.remove(ARGV)
local KEYS, ARGV, call = KEYS, ARGV, redis.call
local fence = KEYS[2] and call('GET', KEYS[2]) or '0'
local held, ttl, mode = ARGV[3] + 0, ARGV[2] + 0, ARGV[6]
-- Numbers are slow to read and to write. So the usual fence is compared as text, and arguments are passed on as they came.
local counter, id, state = held, '', ''
if fence ~= ARGV[3] then
  counter, id, state = string.match(fence .. ' ', '^(%d+) (%x*)([hx]?) ?$')
  counter = tonumber(counter)
end
if not counter or math.max(counter, held) > 9e15 then return redis.error_reply('ERR the fencing counter holds no usable number') end
local owner = call('GET', KEYS[1])
if owner ~= ARGV[1] or id ~= ARGV[5] then
  if id == ARGV[5] and id ~= '' and state == 'x' then return {request, -2} end
  if owner then
    local hash = string.sub(redis.sha1hex(owner .. ' ' .. id), 1, 8)
    local name = #owner < 256 and string.match(owner, '^\1?([^/%c]+)/\1' .. string.rep('[%da-f]', 32) .. '$') or nil
    return {request, owner == ARGV[1] and 6 or 0, call('PTTL', KEYS[1]), hash, name}
  end
  if mode ~= 'heal' then return {request, -1} end
  call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
  id, state = ARGV[5], ''
elseif mode == 'adopt' and counter ~= held then
  return {request, 2, counter, call('PTTL', KEYS[1])}
elseif ttl > call('PTTL', KEYS[1]) and ttl > 0 then
  call('PEXPIRE', KEYS[1], ARGV[2])
end
counter = math.max(counter, held)
if KEYS[2] then
  -- Only who holds the lock extends or heals it. Beside its token, that tells others of this owner that they may share it.
  if counter == held and (mode == 'extend' or mode == 'heal') then state = 'h' end
  local value = (counter == held and ARGV[3] or string.format('%.0f', counter)) .. (id ~= '' and ' ' .. id .. state or '')
  -- As the lock's own expiry, the counter's is never shortened: without it a lock that still lives could not be told.
  local left = call('PTTL', KEYS[2])
  local keeps = left > ARGV[4] + 0 and left or ARGV[4]
  -- When memory is short, a SET is refused unless the script has written before, so that PEXPIRE comes first.
  local is_there = redis.pcall('PEXPIRE', KEYS[2], keeps)
  local counted = (is_there ~= 1 or value ~= fence) and redis.pcall('SET', KEYS[2], value, 'PX', keeps)
  if counted and counted.err then
    -- What fails must have left no lock behind.
    if not owner then call('DEL', KEYS[1]) end
    return counted
  end
end
if not owner then return {request, 1, counter} end
return {request, 2, counter, ttl}
