-- Makes the globals and libraries read-only, and defines `host.run`, which runs a script on them.
--
-- Scripts of different callers share this state. They see each shared table through an empty proxy with a protected
-- metatable. No function returns the table behind a proxy, and those that bypass metatables refuse to write to a proxy.
local host = ...
local command = host.command
local error, next, pairs, rawget, rawset, setmetatable = error, next, pairs, rawget, rawset, setmetatable
local insert, tostring, type = table.insert, tostring, type

-- The table behind each proxy.
local contents = {}

local function refuse()
  error("Attempt to modify a readonly table", 2)
end

local function read_only(content)
  local proxy = setmetatable({}, { __index = content, __newindex = refuse, __metatable = false })
  contents[proxy] = content
  return proxy
end

local globals = {}
for name in string.gmatch([[_VERSION assert collectgarbage error gcinfo getmetatable ipairs pcall rawequal select
    setmetatable tonumber tostring type unpack xpcall]], "%S+") do
  globals[name] = _G[name]
end
for name in string.gmatch("bit cjson cmsgpack math redis string struct table", "%S+") do
  globals[name] = read_only(_G[name])
end
string.dump, string.gfind = nil, nil
getmetatable("").__metatable = read_only({ __index = globals.string })
globals.server, globals._G = globals.redis, read_only(globals)
host.globals = globals._G

function globals.rawset(target, ...)
  return (contents[target] and refuse or rawset)(target, ...)
end

function table.insert(list, ...)
  return (contents[list] and refuse or insert)(list, ...)
end

function globals.rawget(source, key)
  return rawget(contents[source] or source, key)
end

function globals.next(source, key)
  return next(contents[source] or source, key)
end

function globals.pairs(source)
  if contents[source] then
    return globals.next, source, nil
  end
  return pairs(source)
end

setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

-- Returns the script's result, and whether it has chosen RESP3.
function host.run(script, keys, arguments, seed, is_library)
  host.reset(command, seed)
  redis.register_function = nil
  if is_library then
    script, keys, arguments = host.call_in_library(script, command, keys, arguments, seed), nil, nil
  end
  globals.KEYS, globals.ARGV = keys, arguments
  local ok, result = host.protect_script(script)
  globals.KEYS, globals.ARGV = nil, nil
  if not ok and type(result) ~= "table" then
    result = { err = "ERR " .. tostring(result) }
  elseif not ok and type(rawget(result, "err")) ~= "string" then
    result = { err = "ERR unknown error" }
  end
  return result, host.is_resp3()
end
