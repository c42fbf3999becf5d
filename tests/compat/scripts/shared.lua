-- All commands of a reader, that is, of one holder of a shared lock.
--
-- KEYS: lock, fence, turn (optional; see turn.lua)
-- ARGV: 'acquire', owner token, TTL in ms, proposed fencing token, TTL of the fence in ms, [since], request ID
--       'raise', 'extend' or 'heal', owner token, TTL in ms (0 to leave the expiry), fencing token, TTL of the fence in
--       ms, request ID
--       'release', owner token, channel ('' to publish nothing), notice, request ID
--
-- The arguments and the replies are those of acquire.lua, touch.lua and release.lua.
--
-- The lock's value is `readers \1<floor>`, and then the line `\n<owner token>\t<end>` for each reader, sorted by end. The
-- floor is the counter that the first reader found. An end counts milliseconds since the key was created. The key
-- expires at the last end, so the node's time is that end minus the PTTL. An expired line counts as absent.

local OTHER_OWNER, GRANTED, OURS, UNANNOUNCED, GONE, NOT_OURS = 0, 1, 2, 5, -1, -3
local HAS_TURN, FOREIGN, NEEDS_TURN_KEY, YIELDED = 8, 9, 10, 11
-- No notice is published when a full list has room again, so the reader must poll as it does behind a foreign lock.
local LIST_FULL = FOREIGN
-- See acquire.lua.
local FENCE_PATTERN = '^(%d+) (%x*)([hx]?) ?$'
local MISSING_FENCE, TURN_FLAG_PATTERN = '0', '^(0)%d'
local IGNORE_TURNS = '0'
local MAX_TOKEN = 9e15
local PREFIX = 'readers \1'
-- Every call rewrites the list, so its length limits how long a call blocks the server.
local MAX_LIST_BYTES = 65536

-- See touch.lua.
if redis.replicate_commands then redis.replicate_commands() end

local request_id = table.remove(ARGV)
local lock_key, fence_key, turn_key = unpack(KEYS)
local mode, owner = ARGV[1], ARGV[2]

local function last_end(lines)
  return tonumber(string.match(string.sub(lines, -20), '\t(%d+)$') or 0)
end

-- Returns the position of the first line that ends after `time`.
local function first_line_after(lines, time)
  for position, line_end in string.gmatch(lines, '()\n[^\t]+\t(%d+)') do
    if tonumber(line_end) > time then return position end
  end
  return #lines + 1
end

local value, fence = redis.pcall('GET', lock_key), redis.pcall('GET', fence_key) or MISSING_FENCE
if type(value) == 'table' then
  if mode == 'acquire' or not string.find(value.err, '^WRONGTYPE') then return value end
  -- A key of another type has replaced the lock. It has no value to hash, so 'type' identifies it.
  if mode == 'release' then return {request_id, NOT_OURS, 0} end
  return {request_id, FOREIGN, redis.call('PTTL', lock_key), 'type'}
end
if type(fence) == 'table' then
  if mode ~= 'release' then return fence end
  fence = ''
end
local counter_text, id, state = string.match(fence .. ' ', FENCE_PATTERN)
local counter = tonumber(counter_text)

-- Read the live lines, and take this reader's line out of them.
local pttl = redis.call('PTTL', lock_key)
local floor = pttl >= 0 and string.match(value, '^' .. PREFIX .. '(%d+)\n')
local is_exclusive = value and not floor
local now = floor and last_end(value) - pttl or 0
-- Like a key, a line lasts through its last millisecond.
local lines = floor and string.sub(value, first_line_after(value, now - 1)) or ''
local line_start = '\n' .. owner .. '\t'
local own_end
local from, to = string.find(lines, line_start, 1, true)
if from then
  local digits = string.match(lines, '^%d+', to + 1)
  lines, own_end = string.sub(lines, 1, from - 1) .. string.sub(lines, to + #digits + 1), tonumber(digits)
end

local fence_pttl = redis.call('PTTL', fence_key)
-- A full server refuses SET unless the script has already written something, but a reader must be able to extend and
-- release there.
if own_end and fence_pttl >= 0 then redis.call('PEXPIRE', fence_key, math.max(fence_pttl, pttl + 1)) end

-- Writes the list and its expiry with one command, because the two together give the node's time.
local function store_lines()
  local list, shift = PREFIX .. string.format('%.0f', tonumber(floor)) .. lines, last_end(lines) - last_end(value or '')
  if shift == 0 then return redis.call('SET', lock_key, list, 'KEEPTTL') end
  -- The PTTL is read again, or the script's own time would be added to every lease.
  return redis.call('SET', lock_key, list, 'PX', value and math.max(redis.call('PTTL', lock_key) + shift, 1) or shift)
end

if mode == 'release' then
  local channel, notice = ARGV[3], ARGV[4]
  if not own_end then return {request_id, is_exclusive and NOT_OURS or GONE, counter or 0} end
  if lines == '' then
    redis.call('DEL', lock_key)
  else
    store_lines()
    -- Other readers still have the lock. Waiters only need to know if it now expires earlier.
    if own_end <= last_end(lines) then return request_id end
    notice = 'recheck'
  end
  if channel ~= '' and type(redis.pcall('PUBLISH', channel, notice)) == 'table' then
    return {request_id, UNANNOUNCED}
  end
  return request_id
end

local ttl, token, fence_ttl, since = tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5]), ARGV[6]
if not counter or math.max(counter, token) >= MAX_TOKEN then
  return redis.error_reply('ERR the fencing counter holds no usable number')
end

if is_exclusive then
  local conflict, hash, name = describe_holder(value, owner, id, state)
  local has_turn = turn_key and since and conflict ~= FOREIGN and take_turn(turn_key, since, 'r', fence_key, fence)
  return {request_id, has_turn and conflict == OTHER_OWNER and HAS_TURN or conflict, pttl, hash, name}
end

local turn_flag, is_own_turn = string.match(fence, TURN_FLAG_PATTERN) or '', false
if not own_end then
  if mode == 'raise' or mode == 'extend' then return {request_id, GONE} end
  if #lines > MAX_LIST_BYTES then return {request_id, LIST_FULL, pttl, 'readers'} end
  if mode == 'acquire' and since ~= IGNORE_TURNS and (turn_key or turn_flag ~= '') then
    if not turn_key then return {request_id, NEEDS_TURN_KEY} end
    local yield_ms
    yield_ms, turn_flag, is_own_turn = check_turn(turn_key, since, 'r', not value)
    if yield_ms then return {request_id, YIELDED, yield_ms, 'turn'} end
  end
end

-- The token is compared with the floor and not with the counter, so that other readers cannot change what this node
-- reports. The counter is written first: an error must not leave a new line behind.
floor = tonumber(floor) or counter
-- A node that has lost its data must not give later readers a token below that of an earlier writer.
if mode == 'heal' and not own_end then floor = math.max(floor, token - 1) end
token = math.max(floor + 1, token)
local new_fence = turn_flag .. string.format('%.0f', math.max(counter, token))
redis.call('SET', fence_key, new_fence, 'PX', math.max(fence_pttl, fence_ttl))

-- A lease is never shortened, and an acquire that arrives twice does not extend it.
local new_end = mode == 'acquire' and own_end or math.max(own_end or 0, now + ttl)
local position = new_end < last_end(lines) and first_line_after(lines, new_end) or #lines + 1
lines = string.sub(lines, 1, position - 1) .. line_start .. string.format('%.0f', new_end) .. string.sub(lines, position)
store_lines()
if is_own_turn then redis.pcall('DEL', turn_key) end

if mode == 'acquire' or not own_end then return {request_id, GRANTED, token} end
return {request_id, OURS, token, ttl}
