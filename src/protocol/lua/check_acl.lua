-- Checks that the server accepts writes and that the user has the ACL permissions for locks. Changes nothing.
--
-- KEYS: none that the script reads. The names are in ARGV, so that a user who may not access them still gets a result.
-- ARGV: lock, fence and turn (both '' for unfenced locks), channel, 'subscribe' if this user also subscribes to notices
--       or else ''
--
-- Reply: {error of a deliberately invalid SET, missing...}, where each missing permission is the name of a command, 'lock',
-- 'fence', 'turn' or 'channel'. A server without `acl_check_cmd` (before 7.0) returns that error text alone.
-- The script fails if the server lacks one of the commands.

for _, command in ipairs({'EVALSHA', 'GET', 'SET', 'PTTL', 'PEXPIRE', 'DEL'}) do
  -- Without arguments, none of them has an effect.
  local message = redis.pcall(command).err
  if string.find(message, 'nknown [%a ]*command called') then
    return redis.error_reply("ERR unknown command '" .. command .. "'")
  end
end

local lock_key, fence_key, turn_key, channel, subscribes = unpack(ARGV)
-- The server checks whether it accepts writes before it checks the syntax.
local write_error = redis.pcall('SET', lock_key, '', 'none').err
if not redis.acl_check_cmd then return write_error end
local result = {write_error}

local function is_allowed(...)
  local is_known, allowed = pcall(redis.acl_check_cmd, ...)
  return is_known and allowed
end

-- Records `object` (a key or the channel) or the command, whichever the user lacks.
local function check(object, command, ...)
  if is_allowed(command, ...) then return end
  -- Running the command gives the reason for the refusal.
  local reply = redis.pcall(command, ...)
  local message = type(reply) == 'table' and reply.err or ''
  local is_about_object = string.find(message, 'key') or string.find(message, 'channel')
  -- Newer servers name the user, and that name may contain these words.
  if string.find(message, 'run th', 1, true) then is_about_object = false end
  result[#result + 1] = is_about_object and object or command
end

-- For commands that scripts may never run, so that running them gives no reason.
local function check_command(command, ...)
  if not is_allowed(command, ...) then result[#result + 1] = command end
end

-- None of these could change a key: an argument is invalid, or the key does not exist.
check('lock', 'GET', lock_key)
check('lock', 'SET', lock_key, '', 'none')
check('lock', 'PTTL', lock_key)
check('lock', 'PEXPIRE', lock_key, 'none')
check('lock', 'DEL', lock_key .. ':none')
if fence_key ~= '' then
  check('fence', 'GET', fence_key)
  check('fence', 'SET', fence_key, '', 'none')
  check('fence', 'PEXPIRE', fence_key, 'none')
  check('turn', 'SET', turn_key, '', 'none')
end
check('channel', 'PUBLISH', channel, '')
check_command('EVALSHA', '', '0')
check_command('PING')
if subscribes ~= '' then
  check_command('SUBSCRIBE', channel)
  check_command('UNSUBSCRIBE')
end
return result
