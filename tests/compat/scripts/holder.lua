-- Describes the lock that blocks a request. This file is prepended to the scripts that acquire or extend.

-- Returns the reply code of the refusal, a hash that identifies the lock, and its holder's name if it has one. `value` is
-- the value of the lock's key, and `id` and `state` are those in its fence.
--
-- An owner token is a secret. Only its hash and, if it has exactly our format, the holder's name leave the server.
local function describe_holder(value, owner, id, state)
  local OTHER_OWNER, SAME_OWNER, DONE, FOREIGN = 0, 6, 7, 9
  local STATE_ENDED = 'x'
  -- A longer value has no holder name in it, and is not searched for one.
  local MAX_VALUE_LENGTH = 255

  -- Each node has its own list of readers, and all of them count as one lock.
  if string.find(value, '^readers \1%d+\n') then return OTHER_OWNER, 'readers' end
  local hash = string.sub(redis.sha1hex(value .. ' ' .. (id or '')), 1, 8)
  local name
  if #value <= MAX_VALUE_LENGTH then
    name = string.match(value, '^\1?\1?([^/%c]+)/\1' .. string.rep('[%da-f]', 32) .. '$')
  end
  if value == owner then return SAME_OWNER, hash, name end
  if string.find(value, '^\1\1') then return DONE, hash, name end

  -- A generated owner token is a version 4 UUID without hyphens, and a chosen one has its attempt ID in the fence.
  local is_generated = name or #value == 32 and string.find(value, '^%x*$') and string.find(value, '^4...[89ab]', 13)
  local is_chosen = id and id ~= '' and state ~= STATE_ENDED
  local is_kept = string.find(value, '^\1')
  return (is_generated or is_chosen or is_kept) and OTHER_OWNER or FOREIGN, hash, name
end
