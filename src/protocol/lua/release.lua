-- Deletes the lock if it is this attempt's, and announces it where somebody may wait for it; or leaves it for nobody until its end.
-- Notes that the attempt has ended, so that whatever of it comes later is refused.
-- KEYS: lock, fence (none: the lock is unfenced)
-- ARGV: owner, channel ('': announce nothing), what to announce; and where there is more to it than the lock of a random owner:
--       id ('' for a random owner), fencing token if the lock was held, ms after which it is to end by itself (0: now),
--       'again' where the command may come twice, or '', what then marks the key: '\1' as kept, '\1\1' as done
-- Returns the request ID: done; {5}: done, but the user may not announce it;
--         {-1, counter}: gone; {-3, counter}: another lock. A node that lost its memory has lost its counter too.
-- The last argument is the request ID. Every array that is returned begins with it.
local request = table.remove(ARGV)
local KEYS, ARGV, try = KEYS, ARGV, redis.pcall
local owner = try('GET', KEYS[1])
local fence = KEYS[2] and try('GET', KEYS[2]) or ''
local keep = false
-- In the usual case there is nothing to note beside the counter. The counter has 16 digits, and a fence with an id is longer.
if ARGV[4] or owner ~= ARGV[1] or KEYS[2] and #fence ~= 16 then
  local this, token, keep_for, may_come_twice, mark = ARGV[4] or '', ARGV[5], ARGV[6] or '0', ARGV[7] == 'again', ARGV[8]
  keep = keep_for ~= '0'
  if type(owner) == 'table' then
    -- What is no string is no lock.
    if string.sub(owner.err, 1, 9) == 'WRONGTYPE' then return {request, -3, 0} end
    return owner
  end
  fence = type(fence) == 'string' and fence or ''
  local counter, id, state = string.match(fence .. ' ', '^(%d+) (%x*)([hx]?) ?$')
  local told = tonumber(counter) or 0
  -- Of a random owner's attempt only the blank is noted: the number can then be read by every version, see ARCHITECTURE.md.
  local mine = told > 0 and counter .. ' ' .. (this ~= '' and this .. 'x' or '')
  -- A late undo ends here: a later attempt has another random owner token, or has written another id beside a chosen one.
  if owner ~= ARGV[1] or (id or '') ~= this then
    -- No owner token begins with this byte, so that nobody's commands match a kept key.
    -- That it is done is told again to whoever has done it: that it was its own must not be guessed from anything else.
    local is_again = mark == '\1\1' and owner == '\1\1' .. ARGV[1] or may_come_twice and owner == '\1' .. ARGV[1]
    if is_again and (id or '') == this then return request end
    if owner then return {request, -3, told} end
    local is_ended = id == this and (state == 'x' or fence == mine)
    -- A second release of this token, whose first reply was lost.
    if is_ended and may_come_twice and (this ~= '' or counter == token) then return request end
    -- When memory is short, a late acquire finds no mark, and what it takes ends with its TTL.
    if mine and this ~= '' and not is_ended then try('SET', KEYS[2], mine, 'KEEPTTL') end
    return {request, -1, told}
  end
  if keep then
    -- When memory is short, a SET is refused unless the script has written before.
    redis.call('PEXPIRE', KEYS[1], keep_for)
    redis.call('SET', KEYS[1], mark .. ARGV[1], 'PX', keep_for)
  end
  if mine and (this ~= '' or may_come_twice and counter == token) then
    if not keep then redis.call('DEL', KEYS[1]) end
    redis.call('SET', KEYS[2], mine, 'KEEPTTL')
  end
end
if not keep then redis.call('DEL', KEYS[1]) end
if ARGV[2] ~= '' then
  -- A user without the right to publish can still release.
  local heard = try('PUBLISH', ARGV[2], ARGV[3])
  if heard ~= 0 and type(heard) == 'table' then return {request, 5} end
end
return request
