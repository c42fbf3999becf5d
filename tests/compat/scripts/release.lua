-- Deletes the lock if it belongs to this attempt, or keeps the key under a mark for a while, and publishes a notice.
-- Records in the fence that the attempt has ended, so that its late commands are refused.
--
-- KEYS: lock, fence (absent for an unfenced lock)
-- ARGV: owner token, channel ('' to publish nothing), notice, [options], request ID
--
-- The options are absent in the plain release of a random owner token. Otherwise there are five:
--   attempt ID ('' for a random owner token)
--   the release ID that the notice carries: the fencing token of a held lock (0 if there is none, or no fence)
--   how long to keep the key, in ms (0 to delete it)
--   'again' if the connection may send this command twice, or ''
--   the mark for a key that is kept: KEPT_MARK, DONE_MARK or ''
--
-- Replies:
--   request ID                        released
--   {request ID, UNANNOUNCED}         released, but the user may not publish
--   {request ID, GONE, counter}       there is no lock; a server that lost its data has lost the counter too
--   {request ID, NOT_OURS, counter}   the lock belongs to another attempt

local GONE, NOT_OURS = -1, -3
-- See acquire.lua.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'
local STATE_ENDED = 'x'
-- No owner token begins with this byte, so no command matches a marked key.
local KEPT_MARK, DONE_MARK = '\1', '\1\1'
-- See acquire.lua.
local PLAIN_FENCE_LENGTH = 16
local DO_NOT_KEEP = '0'

local request_id = table.remove(ARGV)
local lock_key, fence_key = KEYS[1], KEYS[2]
local owner, channel, notice, attempt_id, token, keep_ms, delivery, mark = unpack(ARGV)

-- It captures no variables, because that would cost the server time in every call.
local function announce(request_id, channel, notice)
  local UNANNOUNCED = 5
  -- A user who may not publish can still release.
  if channel ~= '' and type(redis.pcall('PUBLISH', channel, notice)) == 'table' then
    return {request_id, UNANNOUNCED}
  end
  return request_id
end

local value = redis.pcall('GET', lock_key)
local fence = fence_key and redis.pcall('GET', fence_key) or ''

-- The usual case: a random owner token holds the lock, and there is nothing to record in the fence.
if not attempt_id and value == owner and (not fence_key or #fence == PLAIN_FENCE_LENGTH) then
  redis.call('DEL', lock_key)
  return announce(request_id, channel, notice)
end

if type(value) == 'table' then
  -- A key of another type is not a lock.
  if string.find(value.err, '^WRONGTYPE') then return {request_id, NOT_OURS, 0} end
  return value
end
if type(fence) == 'table' then fence = '' end
attempt_id = attempt_id or ''
local is_chosen_owner = attempt_id ~= ''
local may_repeat = delivery == 'again'
local counter_text, id, state = string.match(fence .. ' ', FENCE_PATTERN)
local counter = tonumber(counter_text) or 0
local id_matches = (id or '') == attempt_id
-- Whether the end of this attempt can be recognized in the fence, by its ID or else by its token.
local can_record_end = is_chosen_owner or may_repeat and counter == tonumber(token)
-- A random owner token leaves only a space after the counter, which every version can parse.
local ended_fence = counter > 0 and counter_text .. ' ' .. (is_chosen_owner and attempt_id .. STATE_ENDED or '')

if value == owner and id_matches then
  if keep_ms and keep_ms ~= DO_NOT_KEEP then
    -- A full server refuses SET unless the script has already written something.
    redis.call('PEXPIRE', lock_key, keep_ms)
    redis.call('SET', lock_key, mark .. owner, 'PX', keep_ms)
  else
    redis.call('DEL', lock_key)
  end
  if ended_fence and can_record_end then redis.call('SET', fence_key, ended_fence, 'KEEPTTL') end
  return announce(request_id, channel, notice)
end

-- The lock is not this attempt's. A late release ends up here, because a later attempt has another random owner token or
-- another attempt ID. So does a repeated release whose first reply was lost, and that one must succeed again.
local is_done_by_us = mark == DONE_MARK and value == DONE_MARK .. owner
local is_kept_by_us = mark == KEPT_MARK and may_repeat and value == KEPT_MARK .. owner
if id_matches and (is_done_by_us or is_kept_by_us) then return request_id end
if value then return {request_id, NOT_OURS, counter} end

local has_ended = id == attempt_id and (state == STATE_ENDED or fence == ended_fence)
-- Another release may have ended the lock, so only the mark itself shows that the work is marked as done.
if has_ended and may_repeat and can_record_end and mark ~= DONE_MARK then return request_id end
if is_chosen_owner and ended_fence and not has_ended then
  -- This fails on a full server. A late acquire is then not refused, and its lock ends with its TTL.
  redis.pcall('SET', fence_key, ended_fence, 'KEEPTTL')
end
return {request_id, GONE, counter}
