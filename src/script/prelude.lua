-- The sandbox's replacements for Lua built-ins, where a Rust callback would be too slow or would
-- interfere with errors and coroutines. `native` holds the helpers that are implemented in Rust.
--
-- Errors raised in Rust are opaque objects that only `native` can read, so every function that
-- catches errors for a script converts them with `native.plain` first. That rethrows an abort of
-- the script, which no script may catch.

local native = ...

local by_pcall, fail, is_over, mistyped = native.by_pcall, native.fail, native.is_over, native.mistyped
local note, plain, poll = native.note, native.plain, native.poll
local error, getmetatable, next, pcall, rawget, rawset = error, getmetatable, next, pcall, rawget, rawset
local select, setmetatable, type, xpcall = select, setmetatable, type, xpcall
local create, resume = coroutine.create, coroutine.resume

local READONLY = "Attempt to modify a readonly table"

-- Maximum nesting of coroutines: each level may use Lua's full allowance of native stack.
local DEPTH_MAX = 6
local depth = 0

-- Each coroutine counts its own instructions, so many short ones would never reach the hook.
local RESUMES_PER_POLL = 32
local resumes = 0

local function descend()
  resumes = (resumes + 1) % RESUMES_PER_POLL
  if resumes == 0 then poll() end
  depth = depth + 1
end

-- Maps each read-only proxy to its contents. A proxy is empty, so every write hits `__newindex`.
local contents = setmetatable({}, { __mode = "k" })

local own = { proxies = contents }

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
  descend()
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
    descend()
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

function own.index(t, key)
  return t[key]
end

-- The iterator of `string.gmatch`. Its strings are upvalues, because Rust can refer to only 8,000
-- values. `match_from` returns the next offset, and then the captures.
function own.matches(match_from, text, pattern)
  local offset = 0
  local function advance(to, ...)
    offset = to
    return ...
  end
  return function() return advance(match_from(text, pattern, offset)) end
end

-- These loops are in Lua so that they can be killed. A sparse table may have a length of 2^31, and
-- `next` may cycle in a table that ran out of memory while it grew.
function table.foreachi(t, visit)
  if type(t) ~= "table" then mistyped("foreachi", 1, "table", t) end
  if type(visit) ~= "function" then mistyped("foreachi", 2, "function", visit) end
  for index = 1, #t do
    local result = visit(index, rawget(t, index))
    if result ~= nil then return result end
  end
end

function table.foreach(t, visit)
  if type(t) ~= "table" then mistyped("foreach", 1, "table", t) end
  if type(visit) ~= "function" then mistyped("foreach", 2, "function", visit) end
  for key, value in next, t do
    local result = visit(key, value)
    if result ~= nil then return result end
  end
end

function table.maxn(t)
  if type(t) ~= "table" then mistyped("maxn", 1, "table", t) end
  local max = 0
  for key in next, t do
    if type(key) == "number" and key > max then max = key end
  end
  return max
end

-- Records the error that terminates a script.
function own.note(caught)
  depth = 0
  return note(caught)
end

return own
