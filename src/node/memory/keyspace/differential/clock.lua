-- Prepended to a script, this makes its keys expire by the test's clock, and records its notices in a list. The time in
-- ms is an additional last argument.
local server, test_time = redis, tonumber(table.remove(ARGV))

local function call(command, key, value, ...)
  if command == 'PUBLISH' then return server.call('RPUSH', 'notices', value) end
  local pttl = (server.call('HGET', 'expiries', key) or 0) - test_time
  if pttl <= 0 then server.call('DEL', key) end
  local exists = server.call('EXISTS', key) == 1
  if command == 'PTTL' then return exists and pttl or -2 end
  if command == 'PEXPIRE' then
    if exists then server.call('HSET', 'expiries', key, test_time + value) end
    return exists and 1 or 0
  end
  if command ~= 'SET' then return server.call(command, key) end
  local options = {...}
  if options[1] == 'NX' and exists then return false end
  if options[1] ~= 'KEEPTTL' then server.call('HSET', 'expiries', key, test_time + options[#options]) end
  return server.call('SET', key, value)
end

local redis = {call = call, pcall = call, sha1hex = server.sha1hex, error_reply = server.error_reply}
