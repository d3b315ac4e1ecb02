"""Loads that programs commonly send: transactions, scripts and commands of many elements."""

import random

from bench.measure import Rows
from bench.options import Options
from bench.replay import KEY, VALUE, Load, beside_valkey, replay, sha

LIMITER = """
local used = redis.call('INCR', KEYS[1])
if used == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return used
"""

JOB = """
local id = redis.call('INCR', KEYS[1])
redis.call('HSET', KEYS[2], 'id', id, 'data', ARGV[1])
redis.call('LPUSH', KEYS[3], id)
redis.call('RPOPLPUSH', KEYS[3], KEYS[4])
redis.call('LREM', KEYS[4], -1, id)
return redis.call('DEL', KEYS[2])
"""

FIELDS = [word for number in range(5) for word in (f"field{number}", VALUE)]
PUSH = ["RPUSH", KEY, *[VALUE] * 100]
BIT_OFFSETS = random.Random(1).sample(range(8 * 10**6), 5_000)
JOB_KEYS = ["{q}:id", "{q}:job:__sequence__", "{q}:wait", "{q}:active"]
ENTRY = ["event", "created", "data", VALUE]
ENTRY_IDS = [str(ms) for ms in range(1, 201)]
STREAM = "stream:__sequence__"
READ_GROUP = ["XREADGROUP", "GROUP", "g", "c", "COUNT", "1", "STREAMS", STREAM, ">"]

PATTERNS = (
    Load("SET … EX", [[["SET", KEY, VALUE, "EX", "600"]]]),
    Load("a rate limiter (EVALSHA)", [[["EVALSHA", sha(LIMITER), "1", KEY, "60000"]]], [LIMITER]),
    Load("HSET of 5 fields", [[["HSET", KEY, *FIELDS]]]),
    Load("a job through a queue (EVALSHA)", [[["EVALSHA", sha(JOB), 4, *JOB_KEYS, VALUE]]], [JOB]),
    Load(
        "MULTI: SADD, LPUSH, HINCRBY",
        [
            [
                ["MULTI"],
                ["SADD", "queues", "default"],
                ["LPUSH", "queue:default", VALUE],
                ["HINCRBY", "stats", "enqueued", "1"],
                ["EXEC"],
            ]
        ],
        after=[["RPOP", "queue:default"]],
    ),
    Load("PFADD", [[["PFADD", KEY, "user:__rand_int__"]]], keys=10, range=10**9),
    Load("RPUSH of 100", [[PUSH]], after=[["DEL", KEY]], keys=100, count_max=20_000),
    Load("RPUSH of 100, LTRIM", [[PUSH, ["LTRIM", KEY, "-1000", "-1"]]], keys=100),
    Load(
        "SETBIT in 1 MB",
        [[["SETBIT", KEY, str(offset), bit]] for bit in "01" for offset in BIT_OFFSETS],
        fill=[["SET", KEY, random.Random(1).randbytes(10**6)]],
        keys=1,
    ),
    Load("XADD", [[["XADD", KEY, "*", *ENTRY]]], after=[["DEL", KEY]], keys=100),
    Load("XADD, MAXLEN ~ 1000", [[["XADD", KEY, "MAXLEN", "~", "1000", "*", *ENTRY]]], keys=100),
    Load(
        "XRANGE of 10",
        [[["XRANGE", KEY, str(start), "+", "COUNT", "10"]] for start in range(1, 990, 7)],
        fill=[["XADD", KEY, str(ms), *ENTRY] for ms in range(1, 1_001)],
        keys=100,
    ),
    Load(
        "XREADGROUP and XACK, 200 times",
        [[command for ms in ENTRY_IDS for command in (READ_GROUP, ["XACK", STREAM, "g", ms])]],
        before=[
            ["XGROUP", "CREATE", STREAM, "g", "0", "MKSTREAM"],
            *(["XADD", STREAM, ms, *ENTRY] for ms in ENTRY_IDS),
        ],
        after=[["DEL", STREAM]],
        count_max=2_000,
    ),
)


def run(options: Options) -> Rows:
    """Common transactions, scripts and stream commands, beside Valkey with AOF."""
    for load in PATTERNS:
        yield from replay(options, beside_valkey(options), [load])
