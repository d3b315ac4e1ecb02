"""Every data command, with 1 and 100 elements, on small and on large values.

Some also run on values that Kvorum has compressed, or moved to disk. Valkey has all in memory.

A case is `[BEFORE >] COMMAND [< AFTER]`. Only COMMAND is measured; the others provide what it
removes, or remove what it adds. In these words, a bracket is repeated for each element:

    K, L    two keys of the same shape      R   a random one of those keys
    D       a key that does not exist       M   an existing element
    N       an element that does not exist  V   a value of 64 bytes
    I       an index within the value       C   the number of elements; J is one less
    W       a string of the shape's size    FILL, as AFTER, creates all keys again
"""

import functools
import json
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass

from bench.client import Command
from bench.measure import Rows
from bench.options import Options
from bench.replay import VALUE, Load, beside_valkey, replay

STRINGS = """
GET K; STRLEN K; GETEX K EX 600; GETRANGE K 10 29; SUBSTR K 10 29; SET K W; SETEX K 600 W
PSETEX K 600000 W; SET K W XX GET; GETSET K W; SETNX K W; SETRANGE K I ab; GETBIT K I
APPEND K ab < FILL; SETBIT K I 1; BITCOUNT K; BITPOS K 1; BITOP XOR scratch K L
BITFIELD K [INCRBY u8 I 1]; BITFIELD_RO K [GET u8 I]; SET D W > GETDEL D
"""
SMALL_STRINGS = """
MGET [R]; MSET [R V]; MSETNX [D V] < DEL [D]; MSET [D V] > DEL [D]; MSET [D V] > UNLINK [D]
EXISTS [R]; TOUCH [R]; LCS K L; TYPE K; TTL K; PTTL K; EXPIRETIME K; PEXPIRETIME K
EXPIRE K 600; PEXPIRE K 600000; EXPIREAT K 4000000000; PEXPIREAT K 4000000000000
SETEX D 600 V > PERSIST D < DEL D; SET D V > RENAME D scratch; SET D V > RENAMENX D D2 < DEL D2
COPY K scratch REPLACE; DUMP K; OBJECT ENCODING K; RANDOMKEY; DBSIZE; SCAN 0 COUNT C
"""
BITMAPS = """
GET K; STRLEN K; GETRANGE K 10 29; GETBIT K I; BITCOUNT K; BITPOS K 1; BITFIELD_RO K [GET u8 I]
"""
COLD_STRINGS = "GET K; STRLEN K; GETRANGE K 10 29; EXISTS K; TTL K; EXPIRE K 600; SET K W"
COUNTERS = "INCR K; DECR K; INCRBY K 3; DECRBY K 3; INCRBYFLOAT K 0.5"
HYPERLOGLOGS = "PFADD K [M]; PFADD K [N] < FILL; PFCOUNT K; PFCOUNT K L; PFMERGE scratch K L"
HASHES = """
HSET K [M V]; HSET K [N V] < HDEL K [N]; HMSET K [M V]; HSETNX K N V < HDEL K N; HGET K M
HSET K [N V] > HDEL K [N]; HMGET K [M]; HEXISTS K M; HSTRLEN K M; HLEN K; HGETALL K; HKEYS K
HVALS K; HINCRBY K count 1; HINCRBYFLOAT K sum 0.5; HRANDFIELD K C; HSCAN K 0 COUNT C
HEXPIRE K 600 FIELDS C [M]; HPEXPIRE K 600000 FIELDS C [M]; HEXPIREAT K 4000000000 FIELDS C [M]
HPEXPIREAT K 4000000000000 FIELDS C [M]; HTTL K FIELDS C [M]; HPTTL K FIELDS C [M]
HEXPIRETIME K FIELDS C [M]; HPEXPIRETIME K FIELDS C [M]; HPERSIST K FIELDS C [M]; EXPIRE K 600
"""
LISTS = """
LPUSH K [V] < LPOP K C; RPUSH K [V] < RPOP K C; LPUSHX K [V] < LPOP K C; RPUSHX K [V] < RPOP K C
LPUSH K [V] > LPOP K C; RPUSH K [V] > RPOP K C; LPUSH K [V] > LMPOP 1 K LEFT COUNT C
LPUSH K [V] > BLMPOP 1 1 K LEFT COUNT C; LPUSH K V > BLPOP K 1; RPUSH K V > BRPOP K 1
LPUSH K [V] > LTRIM K C -1; LLEN K; LINDEX K I; LSET K I M; LRANGE K 0 J; LPOS K M
LINSERT K BEFORE M N < LREM K 1 N; RPUSH K V > LREM K -1 V; RPOPLPUSH K L < RPOPLPUSH L K
LMOVE K K LEFT RIGHT; BLMOVE K K LEFT RIGHT 1; BRPOPLPUSH K K 1; SORT K ALPHA LIMIT 0 10
SORT_RO K ALPHA LIMIT 0 10
"""
SETS = """
SADD K [M]; SADD K [N] < SREM K [N]; SADD K [N] > SREM K [N]; SISMEMBER K M; SMISMEMBER K [M]
SCARD K; SMEMBERS K; SRANDMEMBER K C; SSCAN K 0 COUNT C; SADD K [N] > SPOP K C < FILL
SADD K N > SMOVE K L N < SREM L N; SINTER K L; SUNION K L; SDIFF K L; SINTERCARD 2 K L
SINTERSTORE scratch K L; SUNIONSTORE scratch K L; SDIFFSTORE scratch K L
"""
SORTED_SETS = """
ZADD K [I M] < FILL; ZADD K [I N] < ZREM K [N]; ZADD K [I N] > ZREM K [N]; ZINCRBY K 1 M < FILL
ZSCORE K M; ZMSCORE K [M]; ZRANK K M; ZREVRANK K M; ZCARD K; ZCOUNT K 2 I; ZLEXCOUNT K - +
ZRANGE K 0 J; ZREVRANGE K 0 J WITHSCORES; ZRANGEBYSCORE K 0 J; ZREVRANGEBYSCORE K J 0
ZRANGEBYLEX K - + LIMIT 0 C; ZREVRANGEBYLEX K + - LIMIT 0 C; ZRANGESTORE scratch K 0 J
ZRANDMEMBER K C; ZSCAN K 0 COUNT C; ZADD K [-1 N] > ZPOPMIN K C; ZADD K [1e9 N] > ZPOPMAX K C
ZADD K [-1 N] > ZMPOP 1 K MIN COUNT C; ZADD K [-1 N] > BZMPOP 1 1 K MIN COUNT C
ZADD K -1 N > BZPOPMIN K 1; ZADD K 1e9 N > BZPOPMAX K 1; ZADD K [-1 N] > ZREMRANGEBYRANK K 0 J
ZADD K [-1__sequence__ N] > ZREMRANGEBYSCORE K -1__sequence__ -1__sequence__
ZADD D [0 N] > ZREMRANGEBYLEX D - +; ZUNION 2 K L; ZINTER 2 K L; ZDIFF 2 K L; ZINTERCARD 2 K L
ZUNIONSTORE scratch 2 K L; ZINTERSTORE scratch 2 K L; ZDIFFSTORE scratch 2 K L
"""

PLACEHOLDER_NAMES = {
    "K": "key",
    "L": "other-key",
    "R": "key",
    "D": "new-key",
    "D2": "new-name",
    "M": "element",
    "N": "new-element",
    "V": "value",
    "W": "value",
    "I": "number",
    "-1__sequence__": "score",
}

LARGE_STRING = random.Random(1).randbytes(10**6)
COLD_STRING = LARGE_STRING[:1_000]
TEXT = json.dumps([{"id": nth * 7_919, "name": f"item {nth}", "sold": False} for nth in range(40)])
BITMAP_BITS = 10**7

# Kvorum compresses an edited string once it has rested for ten seconds.
REST_SECONDS = 12

# Cases with an index get this many operations, each with another one.
VARIANTS = 64

# A round may add about this many elements to all keys together.
ADDED_MAX = 200_000


@dataclass(frozen=True)
class Shape:
    """The values that a group of cases runs on."""

    name: str
    cases: str
    # The command that creates K. Its bracket is repeated `size` times, with I and M counting up.
    fill: str
    size: int
    keys: int
    string: str | bytes = VALUE
    rest_seconds: int = 0
    # More arguments for Kvorum.
    flags: str = ""


def shapes() -> Iterator[Shape]:
    yield Shape("small string", STRINGS + SMALL_STRINGS, "SET K W", len(VALUE), 10_000)
    yield Shape("large string", STRINGS, "SET K W", len(LARGE_STRING), 1, LARGE_STRING)
    yield Shape("compressed string", STRINGS, "SET K W", len(TEXT), 10_000, TEXT)
    last_bit = f"SETBIT K {BITMAP_BITS - 1} 1"
    yield Shape("rested bitmap", BITMAPS, last_bit, BITMAP_BITS, 1, rest_seconds=REST_SECONDS)
    # Most values do not fit.
    limit = "--maxmemory 24mb"
    yield Shape(
        "cold string", COLD_STRINGS, "SET K W", len(COLD_STRING), 50_000, COLD_STRING, flags=limit
    )
    yield Shape("counter", COUNTERS, "SET K 1", 1, 10_000)
    for kind, cases, fill in (
        ("HyperLogLog", HYPERLOGLOGS, "PFADD K [M]"),
        ("hash", HASHES, "HSET K [M V]"),
        ("list", LISTS, "RPUSH K [M]"),
        ("set", SETS, "SADD K [M]"),
        ("sorted set", SORTED_SETS, "ZADD K [I M]"),
    ):
        yield Shape(f"small {kind}", cases, fill, 10, 10_000)
        yield Shape(f"large {kind}", cases, fill, 10_000, 1)


def expand(text: str, shape: Shape, count: int, rng: random.Random | None) -> Command:
    """The command for `count` elements. Without `rng`, indexes and elements count up."""

    def word_of(word: str, nth: int) -> str | bytes:
        if word == "W":
            return shape.string
        words = {
            "K": "key:__key_index_",
            "L": "other:__key_index_",
            "R": "key:__rand_key__",
            "D": f"new:__sequence__:{nth}",
            "D2": "renamed:__sequence__",
            "M": "element:__rand_int__" if rng else f"element:{nth:012}",
            "N": f"new:__sequence__:{nth}",
            "V": VALUE,
            "I": str(rng.randrange(shape.size) if rng else nth),
            "C": str(count),
            "J": str(count - 1),
        }
        return words.get(word, word)

    head, *bracket = re.split(r"[\[\]]", text)
    repeated = bracket[0].split() if bracket else []
    words = [word_of(word, 0) for word in head.split()]
    nths = range(count if repeated else 0)
    return words + [word_of(word, nth) for nth in nths for word in repeated]


@functools.cache
def fill_of(shape: Shape) -> list[Command]:
    texts = (shape.fill, shape.fill.replace("K", "L"))
    return [expand(text, shape, shape.size, None) for text in texts]


def name_of(command: str, shape: Shape, count: int) -> str:
    """The name of a row, with words for the placeholders."""
    words = PLACEHOLDER_NAMES | {"C": str(count), "J": str(count - 1)}
    text = re.sub(r"[-\w]+", lambda word: words.get(word[0], word[0]), command)
    return text + (f" × {count}" if count > 1 else "") + f", {shape.name}"


def load_of(case: str, shape: Shape, count: int) -> Load:
    before, _, rest = case.rpartition(">")
    measured, _, after = map(str.strip, rest.partition("<"))
    rng = random.Random(1)
    variants = VARIANTS if re.search(r"\bI\b", measured) else 1
    added_max = min(ADDED_MAX, 5 * shape.size * shape.keys)

    def unmeasured(text: str) -> list[Command]:
        return [expand(text, shape, count, rng)] if text and text != "FILL" else []

    return Load(
        name=name_of(measured, shape, count),
        operations=[[expand(measured, shape, count, rng)] for _ in range(variants)],
        fill=fill_of(shape),
        before=unmeasured(before),
        after=unmeasured(after),
        rest_seconds=shape.rest_seconds,
        needs_refill=after == "FILL",
        keys=shape.keys,
        range=shape.size,
        count_max=added_max // count if before or after else 10**6,
    )


def loads(shape: Shape) -> Iterator[Load]:
    for case in filter(None, map(str.strip, re.split(r"[;\n]", shape.cases))):
        has_elements = re.search(r"\[|\b[CJ]\b", case)
        for count in (1, 100) if has_elements else (1,):
            yield load_of(case, shape, count)


def run(options: Options) -> Rows:
    """Every data command on small and large values, beside Valkey with AOF."""
    for shape in shapes():
        servers = beside_valkey(options, flags=shape.flags)
        yield from replay(options, servers, loads(shape), round_seconds=0.1)
