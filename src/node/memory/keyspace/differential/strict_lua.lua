-- Prepended to a script, this imitates an interpreter such as gopher-lua, by removing the three details of Redis's Lua
-- that acquire.lua lists.
local lua_string, lua_tonumber = string, tonumber

-- Lua has no hook for arithmetic on a string. So a captured number with a leading zero is wrapped in a table, which can be
-- concatenated and passed to `tonumber`, but raises an error in arithmetic.
local function unwrap(value) return type(value) == 'table' and value.digits or value end
local LEADING_ZERO = {__concat = function(left, right) return unwrap(left) .. unwrap(right) end}

local function captures(first, ...)
  if not first then return end
  if lua_string.find(first, '^0%d+$') then first = setmetatable({digits = first}, LEADING_ZERO) end
  return first, ...
end

local function match(...) return captures(lua_string.match(...)) end

local function format(pattern, value)
  assert(type(value) == 'number', 'format does not convert a string')
  return lua_string.format(pattern, value)
end

local function tonumber(...)
  assert(select('#', ...) > 0, 'tonumber needs an argument')
  return lua_tonumber(unwrap(...))
end

local string = setmetatable({match = match, format = format}, {__index = lua_string})
