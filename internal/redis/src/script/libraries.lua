-- The libraries that Redis adds to Lua. `host.reset` sets every variable here that a script can change.
local host = ...
local error, floor, select, tonumber, type = error, math.floor, select, tonumber, type
local command, protocol, random_state, json_settings

local function ignore() end

local function integer(value, least, most, message)
  local number = tonumber(value)
  if not (number and number >= least and number <= most) then
    error(message, 3)
  end
  return floor(number)
end

local function reply_or_raise(reply, is_error)
  if is_error then
    error(reply)
  end
  return reply
end

local BAD_REPLY = "ERR wrong number or type of arguments"

redis = {
  REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400,
  SERVER_NAME = "flaredb", VALKEY_VERSION = "8.0.0", VALKEY_VERSION_NUM = 0x080000,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  log = ignore,
  debug = ignore,
  sha1hex = host.sha1hex,
  breakpoint = function() return false end,
  replicate_commands = function() return true end,
  call = function(...) return reply_or_raise(command(protocol, ...)) end,
  pcall = function(...) return (command(protocol, ...)) end,
  acl_check_cmd = function(...) return reply_or_raise(command(nil, ...)) end,
  setresp = function(version)
    protocol = integer(version, 2, 3, "RESP version must be 2 or 3.")
  end,
  -- Every write is replicated, whatever the flags.
  set_repl = function(flags)
    integer(flags, 0, 3, "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end,
  status_reply = function(text)
    return type(text) == "string" and { ok = text } or { err = BAD_REPLY }
  end,
  error_reply = function(text)
    text = type(text) == "string" and string.gsub(text, "^%-", "") or BAD_REPLY
    return { err = string.find(text, " ", 1, true) and text or "ERR " .. text }
  end,
}
server = redis

-- The real generator is shared by the whole process. This one gives Valkey's numbers for the same seed.
function math.random(...)
  random_state = host.next_random(random_state)
  local fraction = floor(random_state / 2 ^ 17) % (2 ^ 31 - 1) / (2 ^ 31 - 1)
  local count, low, high = select("#", ...), ...
  if count == 0 then
    return fraction
  elseif count == 1 then
    low, high = 1, low
  end
  low = integer(low, -2 ^ 53, 2 ^ 53, "bad argument to 'random' (number expected)")
  high = integer(high, low, 2 ^ 53, "bad argument to 'random' (interval is empty)")
  return floor(fraction * (high - low + 1)) + low
end

function math.randomseed(seed)
  random_state = integer(seed, -2 ^ 63, 2 ^ 63, "bad argument #1 to 'randomseed' (number expected)") % 2 ^ 32 * 2 ^ 16 + 0x330E
end

bit = host.bit
struct = { pack = host.struct_pack, unpack = host.struct_unpack, size = host.struct_size }
cmsgpack = {
  _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0",
  pack = host.msgpack_pack,
  unpack = function(input) return host.msgpack_unpack(input, 0, 0) end,
  unpack_one = function(input, offset) return host.msgpack_unpack(input, 1, offset or 0) end,
  unpack_limit = function(input, limit, offset) return host.msgpack_unpack(input, limit, offset or 0) end,
}

local JSON_DEFAULTS = {
  __index = {
    encode_max_depth = 1000, decode_max_depth = 1000, encode_number_precision = 14, encode_keep_buffer = true,
    encode_invalid_numbers = false, decode_invalid_numbers = true, sparse_convert = false, sparse_ratio = 2, sparse_safe = 10,
  },
}
local SWITCH = { [true] = true, [false] = false, on = true, off = false }
local SWITCH_OR_NULL = { [true] = true, [false] = false, on = true, off = false, null = "null" }

local function new_settings()
  return setmetatable({}, JSON_DEFAULTS)
end

-- `settings` is a function that returns the library's current settings.
local function new_cjson(settings)
  -- Returns a function that changes a setting if it is given a value, and returns the setting.
  local function option(name, choices, least, most)
    return function(value)
      if value ~= nil and not choices then
        settings()[name] = integer(value, least, most or 2 ^ 31 - 1, "bad argument (integer out of range)")
      elseif value ~= nil then
        if choices[value] == nil then
          error("bad argument (invalid option)", 2)
        end
        settings()[name] = choices[value]
      end
      return settings()[name]
    end
  end
  local convert, ratio, safe = option("sparse_convert", SWITCH), option("sparse_ratio", nil, 0), option("sparse_safe", nil, 0)
  return {
    _NAME = "cjson", _VERSION = "2.1.0", null = host.null,
    encode_max_depth = option("encode_max_depth", nil, 1),
    decode_max_depth = option("decode_max_depth", nil, 1),
    encode_number_precision = option("encode_number_precision", nil, 1, 14),
    encode_keep_buffer = option("encode_keep_buffer", SWITCH),
    encode_invalid_numbers = option("encode_invalid_numbers", SWITCH_OR_NULL),
    decode_invalid_numbers = option("decode_invalid_numbers", SWITCH),
    encode_sparse_array = function(a, b, c) return convert(a), ratio(b), safe(c) end,
    encode = function(value)
      local it = settings()
      return host.json_encode(value, it.encode_max_depth, it.encode_number_precision, it.encode_invalid_numbers,
        it.sparse_convert, it.sparse_ratio, it.sparse_safe)
    end,
    decode = function(text)
      local it = settings()
      return host.json_decode(text, it.decode_max_depth, it.decode_invalid_numbers)
    end,
    new = function()
      local own = new_settings()
      return new_cjson(function() return own end)
    end,
  }
end

cjson = new_cjson(function()
  json_settings = json_settings or new_settings()
  return json_settings
end)

function host.reset(new_command, seed)
  command, protocol, random_state, json_settings = new_command, 2, seed, nil
end

function host.is_resp3()
  return protocol == 3
end
