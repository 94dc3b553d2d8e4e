-- Runs a library's code, which registers its functions, and then one of those.
local host = ...
local error, ipairs, next, rawget, select, type = error, ipairs, next, rawget, select, type

local FLAGS = { ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true, ["allow-cross-slot-keys"] = true }
local OPTIONS = { function_name = "string", callback = "function", description = "string", flags = "table" }

local function check(holds, message)
  if not holds then
    error(message, 0)
  end
end

local function no_command()
  check(false, "a library cannot run commands while it is loaded")
end

-- Returns the callback, and an array of the name, the description and the flags.
local function parse(...)
  local count, given, second = select("#", ...), ...
  check(count == 1 or count == 2, "wrong number of arguments to server.register_function")
  if count == 2 then
    check(type(given) == "string", "first argument to server.register_function must be a string")
    check(type(second) == "function", "second argument to server.register_function must be a function")
    given = { function_name = given, callback = second }
  end
  check(type(given) == "table", "calling server.register_function with a single argument is only applicable to Lua table")
  for option, value in next, given do
    check(OPTIONS[option], "unknown argument given to server.register_function")
    if OPTIONS[option] ~= type(value) then
      error(option .. " argument given to server.register_function must be a " .. OPTIONS[option], 0)
    end
  end
  local name, callback = rawget(given, "function_name"), rawget(given, "callback")
  check(name, "server.register_function must get a function name argument")
  check(callback, "server.register_function must get a callback argument")
  local row = { name, rawget(given, "description") or false }
  for at, flag in ipairs(rawget(given, "flags") or {}) do
    check(FLAGS[flag], "unknown flag given")
    row[2 + at] = flag
  end
  return callback, row
end

-- Returns a script that calls the function which the last argument names. Without arguments, it lists the functions.
function host.call_in_library(library, command, keys, arguments, seed)
  return function()
    local wanted, rows, found = arguments[#arguments], {}, nil
    arguments[#arguments] = nil
    function redis.register_function(...)
      local callback, row = parse(...)
      rows[#rows + 1] = row
      found = row[1] == wanted and callback or found
    end
    host.reset(no_command, 0)
    library()
    redis.register_function = nil
    if not wanted then
      return rows
    end
    check(found, "Function not found")
    host.reset(command, seed)
    return found(keys, arguments)
  end
end
