-- The hook that enforces the time limit does not run inside library functions. This file bounds those whose time the
-- memory limit does not bound, and keeps protected calls from swallowing an exceeded limit. `host` is from host.rs.
local host = ...
local caught, check, try_pattern = host.caught, host.check, host.try_pattern
local error, next, pcall, rawget, select, tonumber, type = error, next, pcall, rawget, select, tonumber, type
local collectgarbage, string, table, unpack = collectgarbage, string, table, unpack

-- The most elements that fit in the memory limit. The length of a sparse table can be far greater.
local MAX_LENGTH = 2 ^ 21
-- Lua's libraries compute indexes in a C int. The sum or difference of two indexes up to this fits in one.
local MAX_INDEX = 2 ^ 29
-- Each call of gsub in progress takes 8 KiB of the thread's stack.
local MAX_NESTED_GSUBS = 32
local nested_gsubs = 0

local function checked(outer_gsubs, ok, ...)
  nested_gsubs = outer_gsubs
  if ok then
    return ok, ...
  end
  return false, caught((...))
end

local function protected(...)
  return checked(nested_gsubs, pcall(...))
end

function host.protect_script(script)
  nested_gsubs = 0
  return protected(script)
end

-- As in Redis, a caught error reply is a string.
local function unwrapped(ok, ...)
  if not ok and type((...)) == "table" and type(rawget((...), "err")) == "string" then
    return false, rawget((...), "err")
  end
  return ok, ...
end

function _G.pcall(...)
  return unwrapped(protected(...))
end

-- The real xpcall runs its handler without the hook.
function _G.xpcall(body, handler)
  local function handled(ok, ...)
    if ok then
      return ok, ...
    end
    return false, (select(2, protected(handler, (...))))
  end
  return handled(protected(body))
end

-- The collector's settings would outlive the script.
function _G.collectgarbage(option)
  check()
  if option == "stop" or option == "restart" or option == "setpause" or option == "setstepmul" then
    return 0
  end
  return collectgarbage(option)
end

local function position(value, limit)
  local number = tonumber(value or 0)
  if not (number and number >= -limit and number <= limit) then
    error("position out of range", 3)
  end
  return value
end

-- The length is the default of several indexes, so it needs the same check. Lua's own function rejects other types.
local function length(list)
  return type(list) == "table" and #list or 0
end

function _G.unpack(list, first, last)
  position(last or length(list), 2 ^ 24)
  return unpack(list, position(first, 2 ^ 24), last)
end

local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort

local function before_shift(list, from)
  if position(#list, MAX_LENGTH) - (position(from, MAX_LENGTH) or #list) > 1000 then
    check()
  end
end

function table.insert(list, ...)
  if select("#", ...) > 1 then
    before_shift(list, (...))
  elseif length(list) > MAX_INDEX then
    error("position out of range", 2)
  end
  return insert(list, ...)
end

function table.remove(list, from)
  if from then
    before_shift(list, from)
  end
  return remove(list, from)
end

function table.concat(...)
  local list, _, first, last = ...
  position(first, MAX_INDEX)
  position(last or length(list), MAX_INDEX)
  check()
  return concat(...)
end

local function less(a, b)
  return a < b
end

function table.sort(list, before)
  position(length(list), MAX_INDEX)
  return sort(list, before and function(a, b) return before(a, b) end or less)
end

function table.foreach(list, visit)
  for key, value in next, list do
    local result = visit(key, value)
    if result ~= nil then
      return result
    end
  end
end

function table.foreachi(list, visit)
  for index = 1, #list do
    local result = visit(index, rawget(list, index))
    if result ~= nil then
      return result
    end
  end
end

local find, gmatch, gsub, match, rep = string.find, string.gmatch, string.gsub, string.match, string.rep

function string.rep(text, count)
  return text == "" and "" or rep(text, count)
end

function string.find(text, pattern, start, is_plain)
  try_pattern(is_plain and "plain" or "find", text, pattern, position(start, 2 ^ 30) or 1)
  return find(text, pattern, start, is_plain)
end

function string.match(text, pattern, start)
  try_pattern("match", text, pattern, position(start, 2 ^ 30) or 1)
  return match(text, pattern, start)
end

function string.gmatch(text, pattern)
  try_pattern("gmatch", text, pattern, 0)
  return gmatch(text, pattern)
end

function string.gsub(text, pattern, replacement, most)
  most = tonumber(most or 2 ^ 30)
  most = most and (most > 2 ^ 30 and 2 ^ 30 or most > 0 and most or 0)
  local count = try_pattern("gsub", text, pattern, most)
  local given = replacement
  if type(given) == "function" then
    replacement = function(...) return (given(...)) end
  elseif type(given) == "string" and count * #given > 2 ^ 26 then
    -- References to empty captures take time and no memory.
    error("replacement too long", 2)
  end
  if nested_gsubs == MAX_NESTED_GSUBS then
    error("stack overflow", 2)
  end
  nested_gsubs = nested_gsubs + 1
  text, count = gsub(text, pattern, replacement, most)
  nested_gsubs = nested_gsubs - 1
  return text, count
end
