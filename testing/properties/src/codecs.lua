-- The script of the property `lua_codecs`. It returns the number of libraries that accepted the input.
local input, format, data = unpack(ARGV)
local decoded = 0

local function accepted(ok, ...)
  assert(ok or type((...)) == "string", "an error is not a string")
  decoded = decoded + (ok and 1 or 0)
  return ok, { n = select("#", ...), ... }
end

-- Compares to a depth, and numbers to some digits. Tables that are keys have no identity to compare.
local function assert_same(a, b, depth, digits)
  if type(a) == "number" then
    assert(a == b or (a ~= a and b ~= b) or digits:format(a) == digits:format(b), "a number changed")
  elseif type(a) ~= "table" then
    assert(a == b, "a value changed")
  elseif depth > 0 then
    for _, pair in ipairs({ { a, b }, { b, a } }) do
      for key in pairs(pair[1]) do
        assert(type(key) == "table" or pair[2][key] ~= nil or depth == 1, "a key was lost or added")
      end
    end
    for key, value in pairs(a) do
      if type(key) ~= "table" then
        assert_same(value, b[key], depth - 1, digits)
      end
    end
  end
end

-- As in Redis, a table below 16 levels packs as nil, which cannot be unpacked as a key.
local function has_deep_key(value, depth)
  for key, item in pairs(type(value) == "table" and value or {}) do
    if (depth >= 16 and type(key) == "table") or has_deep_key(key, depth + 1) or has_deep_key(item, depth + 1) then
      return true
    end
  end
  return false
end

local ok, values = accepted(pcall(cmsgpack.unpack_one, input))
if ok and not has_deep_key(values[2], 1) then
  local offset, value = cmsgpack.unpack_one(cmsgpack.pack(values[2]))
  assert(offset == -1, "cmsgpack left bytes over")
  assert_same(values[2], value, 16, "%.17g")
end

ok, values = accepted(pcall(cjson.decode, input))
if ok then
  cjson.encode_invalid_numbers(true)
  assert_same(values[1], cjson.decode(cjson.encode(values[1])), 200, "%.14g")
end

ok, values = accepted(pcall(struct.unpack, format, data))
-- Unpacking `c0` consumes the value before it.
if ok and not format:find("c0", 1, true) then
  local packed = struct.pack(format, unpack(values, 1, values.n - 1))
  local has_size, size = pcall(struct.size, format)
  assert(#packed == values[values.n] - 1 and (size == #packed or not has_size), "the sizes disagree")
  for index, value in ipairs({ struct.unpack(format, packed) }) do
    -- The largest signed integers round to 2^63, which wraps.
    if values[index] ~= 2 ^ 63 then
      assert_same(values[index], value, 0, "%.17g")
    end
  end
end
return decoded
