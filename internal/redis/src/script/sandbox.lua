-- Sets up a script's globals, runs it, and returns its result. `host` holds the functions of sandbox.rs.
local host, script = ...
local error, next, pcall, rawget, select, tonumber, tostring, type = error, next, pcall, rawget, select, tonumber, tostring, type
local string, table, unpack = string, table, unpack

for _, name in ipairs({ "coroutine", "dofile", "getfenv", "load", "loadfile", "loadstring", "newproxy", "print", "setfenv" }) do
  _G[name] = nil
end
string.dump, string.gfind = nil, nil

-- A protected call must not swallow an exceeded limit.
local function checked(ok, ...)
  if not ok then
    host.caught((...))
  end
  return ok, ...
end

-- As in Redis, a caught error reply is a string.
local function unwrapped(ok, ...)
  if not ok and type((...)) == "table" and type(rawget((...), "err")) == "string" then
    return false, rawget((...), "err")
  end
  return ok, ...
end

function _G.pcall(...)
  return unwrapped(checked(pcall(...)))
end

-- The real xpcall runs its handler without the hook that enforces the time limit.
function _G.xpcall(body, handler)
  local function handled(ok, ...)
    if ok then
      return ok, ...
    end
    return false, (select(2, checked(pcall(handler, (...)))))
  end
  return handled(checked(pcall(body)))
end

-- The hook does not run inside library functions, so these bound the ones whose time memory does not bound.
local function position(number)
  if number ~= nil and not (tonumber(number) and tonumber(number) > -2 ^ 24 and tonumber(number) < 2 ^ 24) then
    error("position out of range", 3)
  end
  return number
end

function _G.unpack(list, first, last)
  return unpack(list, position(first), position(last))
end

local insert, rep, sort = table.insert, string.rep, table.sort

function table.insert(list, ...)
  if select("#", ...) > 1 then
    position((...))
  end
  position(#list)
  return insert(list, ...)
end

local function less(a, b)
  return a < b
end

function table.sort(list, before)
  return sort(list, before and function(a, b) return before(a, b) end or less)
end

function string.rep(text, count)
  return text == "" and "" or rep(text, count)
end

for name, is_global in next, { find = false, match = false, gmatch = true, gsub = true } do
  local real = string[name]
  string[name] = function(text, pattern, ...)
    local start, is_plain = ...
    local tried = pattern
    if name == "find" and is_plain then
      tried = string.gsub(string.gsub(pattern, "%p", "%%%0"), "%z", "%%z")
    elseif name == "gmatch" and string.sub(pattern, 1, 1) == "^" then
      tried = "%" .. pattern
    end
    host.try_pattern(text, tried, not is_global and position(start) or 1, is_global)
    return real(text, pattern, ...)
  end
end

local function ignore() end

-- The generator is shared by the whole process.
math.randomseed(host.seed)
math.randomseed = ignore

redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  log = ignore,
  pcall = host.command,
  sha1hex = host.sha1hex,
  replicate_commands = function() return true end,
  status_reply = function(text) return { ok = text } end,
  error_reply = function(text)
    text = string.gsub(text, "^%-", "")
    return { err = string.find(text, " ", 1, true) and text or "ERR " .. text }
  end,
  call = function(...)
    local reply = host.command(...)
    if type(reply) == "table" and reply.err then
      error(reply)
    end
    return reply
  end,
}
server = redis
cjson = { encode = host.encode, decode = host.decode, null = host.null }

setmetatable(_G, {
  __metatable = false,
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
  __newindex = function()
    error("Attempt to modify a readonly table", 2)
  end,
})

local ok, result = checked(pcall(script))
if ok or (type(result) == "table" and rawget(result, "err")) then
  return result
end
return { err = "ERR " .. string.match(tostring(result), "^[^\n]*") }
