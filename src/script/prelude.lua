-- The sandbox's replacements for Lua built-ins, where a Rust callback would be too slow or would
-- interfere with errors and coroutines. `native` holds the helpers that are implemented in Rust.
--
-- Errors raised in Rust are opaque objects that only `native` can read, so every function that
-- catches errors for a script converts them with `native.plain` first. That rethrows an abort of
-- the script, which no script may catch.

local native = ...

local by_pcall, fail, is_over, mistyped = native.by_pcall, native.fail, native.is_over, native.mistyped
local note, plain = native.note, native.plain
local error, getmetatable, next, pcall, rawget, rawset = error, getmetatable, next, pcall, rawget, rawset
local select, setmetatable, tonumber, type = select, setmetatable, tonumber, type
local unpack, xpcall = unpack, xpcall
local create, resume = coroutine.create, coroutine.resume

local READONLY = "Attempt to modify a readonly table"

-- Maximum nesting of coroutines: each level may use Lua's full allowance of native stack.
local DEPTH_MAX = 6
local depth = 0

-- The capacity of Lua's stack, which holds the arguments of `unpack` and its results.
local STACK_MAX = 8000

local INT_MAX = 2147483647

-- Maps each read-only proxy to its contents. A proxy is empty, so every write hits `__newindex`.
local contents = setmetatable({}, { __mode = "k" })

local own = {}

function own.guard(table)
  local guarded = {}
  contents[guarded] = table
  return setmetatable(guarded, {
    __index = table,
    __newindex = function() fail(READONLY) end,
    __metatable = own.shield,
  })
end

-- What `getmetatable` returns to scripts for the sandbox's protected metatables.
own.shield = own.guard({})
getmetatable(own.shield).__metatable = own.shield
getmetatable("").__metatable = own.shield

local function tried(was, ok, ...)
  depth = was
  if ok then return true, ... end
  return false, by_pcall(...)
end

function own.pcall(...)
  return tried(depth, pcall(...))
end

local function resumed(was, ok, ...)
  depth = was
  if ok then return true, ... end
  return false, plain(...)
end

function own.xpcall(f, ...)
  if select("#", ...) == 0 then fail("bad argument #2 to 'xpcall' (value expected)") end
  local handler = ...
  return resumed(depth, xpcall(f, function(caught)
    -- The abort hook is disabled while an abort is handled, so a looping handler would never stop.
    if is_over() then return caught end
    return handler(plain(caught))
  end))
end

function own.resume(co, ...)
  if type(co) ~= "thread" then fail("bad argument #1 to 'resume' (coroutine expected)") end
  if depth == DEPTH_MAX then return false, "C stack overflow" end
  depth = depth + 1
  return resumed(depth - 1, resume(co, ...))
end

local function unwrapped(was, ok, ...)
  depth = was
  if ok then return ... end
  local caught = plain(...)
  if type(caught) == "string" then fail(caught) end
  error(caught, 0)
end

function own.wrap(f)
  local created, co = pcall(create, f)
  if not created then fail("bad argument #1 to 'wrap' (Lua function expected)") end
  return function(...)
    if depth == DEPTH_MAX then fail("C stack overflow") end
    depth = depth + 1
    return unwrapped(depth - 1, resume(co, ...))
  end
end

function own.pairs(t)
  local shown = contents[t]
  if shown then
    local copy = {}
    for key, value in next, shown do copy[key] = value end
    return next, copy, nil
  end
  if type(t) ~= "table" then mistyped("pairs", 1, "table", t) end
  return next, t, nil
end

function own.rawget(t, key)
  if type(t) ~= "table" then mistyped("rawget", 1, "table", t) end
  return rawget(contents[t] or t, key)
end

function own.rawset(t, key, value)
  if type(t) ~= "table" then mistyped("rawset", 1, "table", t) end
  if contents[t] then error(READONLY, 0) end
  return rawset(t, key, value)
end

function own.setmetatable(t, ...)
  if type(t) ~= "table" then mistyped("setmetatable", 1, "table", t) end
  local metatable = ...
  if select("#", ...) == 0 or metatable ~= nil and type(metatable) ~= "table" then
    fail("bad argument #2 to 'setmetatable' (nil or table expected)")
  end
  if contents[t] then error(READONLY, 0) end
  if getmetatable(t) ~= nil and not pcall(setmetatable, t, metatable) then
    fail("cannot change a protected metatable")
  end
  return setmetatable(t, metatable)
end

function own.unpack(t, from, to)
  if type(t) ~= "table" then mistyped("unpack", 1, "table", t) end
  local given = to ~= nil and 3 or from ~= nil and 2 or 1
  if from == nil then from = 1 end
  if to == nil then to = #t end
  if type(from) ~= "number" then
    from = tonumber(from) or mistyped("unpack", 2, "number", from)
  end
  if type(to) ~= "number" then
    to = tonumber(to) or mistyped("unpack", 3, "number", to)
  end
  if from > to then return end
  -- Lua's own range checks are subject to integer overflow.
  if to - from >= STACK_MAX - given or from < -INT_MAX or to >= INT_MAX then
    fail("too many results to unpack")
  end
  if given == 1 then return unpack(t) end
  if given == 2 then return unpack(t, from) end
  return unpack(t, from, to)
end

-- Records the error that terminates a script.
function own.note(caught)
  depth = 0
  return note(caught)
end

return own
