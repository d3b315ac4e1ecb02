"""Commands with several keys, which have no hash tags."""

from functools import partial
from random import Random

from replies.connection import Reply
from replies.family import Command, Commands, Family, future_expiry, is_same_ttl, maybe

KEYS = ("one", "two", "three", "four", "five")
MEMBERS = ("a", "b", "c", "1", "2")
SIDES = ("LEFT", "RIGHT")
TIMEOUT = "0.01"
UNORDERED = ("SUNION", "SINTER", "SDIFF", "SMEMBERS")
KEYWORDS = (*KEYS, *SIDES, "WEIGHTS", "AGGREGATE", "WITHSCORES", "LIMIT", "COUNT", "REPLACE", "MIN")

# How each type is filled and read. The keys have the same type for a while.
KINDS = {
    "string": ("APPEND {key} {member}", "GET {key}"),
    "hll": ("PFADD {key} {member}", "PFCOUNT {key}"),
    "list": ("RPUSH {key} {member}", "LRANGE {key} 0 -1"),
    "set": ("SADD {key} {member}", "SMEMBERS {key}"),
    "zset": ("ZADD {key} {number} {member}", "ZRANGE {key} 0 -1 WITHSCORES"),
    "geo": ("GEOADD {key} {number} 1 {member}", "ZRANGE {key} 0 -1"),
    "stream": ("XADD {key} {number}-* f {member}", "XRANGE {key} - +"),
}


def combine_sorted_sets(rng: Random, target: str, keys: Command) -> Command:
    name, counted = rng.choice(("ZUNION", "ZINTER", "ZDIFF")), [str(len(keys)), *keys]
    if name != "ZDIFF":
        counted += maybe(rng, 0.4, "WEIGHTS", *(str(rng.randrange(-2, 4)) for _ in keys))
        counted += maybe(rng, 0.4, "AGGREGATE", rng.choice(("SUM", "MIN", "MAX")))
    stored = [f"{name}STORE", target, *counted]
    return stored if rng.random() < 0.5 else [name, *counted, *maybe(rng, 0.5, "WITHSCORES")]


def writing_one_key(rng: Random, kind: str) -> list[Command]:
    keys, key, other = rng.choices(KEYS, k=rng.randrange(1, 5)), rng.choice(KEYS), rng.choice(KEYS)
    counted, count = [str(len(keys)), *keys], maybe(rng, 0.5, "COUNT", "2")
    side, end = rng.choice(SIDES), rng.choice(("MIN", "MAX"))
    ids = [rng.choice(("0", "2", "5-1", "$", "+")) for _ in keys]
    commands = {
        "string": [["BITOP", rng.choice(("AND", "OR", "XOR")), key, *keys], ["LCS", key, other]],
        "hll": [["PFCOUNT", *keys], ["PFMERGE", key, *keys]],
        "list": [
            [rng.choice(("BLPOP", "BRPOP")), *keys, TIMEOUT],
            ["LMPOP", *counted, side, *count],
            ["BLMPOP", TIMEOUT, *counted, side, *count],
            ["SORT", key, "ALPHA", "STORE", other],
        ],
        "set": [
            [rng.choice(UNORDERED[:3]), *keys],
            [f"{rng.choice(UNORDERED[:3])}STORE", key, *keys],
            ["SINTERCARD", *counted, *maybe(rng, 0.5, "LIMIT", "1")],
        ],
        "zset": [
            combine_sorted_sets(rng, key, keys),
            combine_sorted_sets(rng, key, keys),
            ["ZINTERCARD", *counted],
            ["ZRANGESTORE", key, other, "0", rng.choice(("1", "-1"))],
            [f"BZPOP{end}", *keys, TIMEOUT],
            [*rng.choice((["ZMPOP"], ["BZMPOP", TIMEOUT])), *counted, end, *count],
        ],
        "geo": [
            ["GEOSEARCHSTORE", key, other, "FROMLONLAT", "2", "1", "BYRADIUS", "300", "km"],
            ["GEORADIUS", key, "2", "1", "300", "km", "STORE", other],
        ],
        "stream": [["XREAD", *count, *maybe(rng, 0.3, "BLOCK", "5"), "STREAMS", *keys, *ids]],
    }[kind]
    return [*commands, *commands, ["COPY", key, other, *maybe(rng, 0.6, "REPLACE")]]


def writing_several_keys(rng: Random, kind: str) -> list[Command]:
    keys, pair = rng.choices(KEYS, k=rng.randrange(1, 4)), rng.choices(KEYS, k=2)
    pairs = [word for key in keys for word in (key, rng.choice(MEMBERS))]
    sides = rng.choices(SIDES, k=2)
    commands = {
        "string": [
            ["MSET", *pairs],
            ["MSETNX", *pairs],
            ["MGET", *keys],
            ["MSETEX", str(len(keys)), *pairs, *maybe(rng, 0.5, "NX"), *future_expiry(rng)],
        ],
        "list": [
            ["LMOVE", *pair, *sides],
            ["BLMOVE", *pair, *sides, TIMEOUT],
            ["RPOPLPUSH", *pair],
            ["BRPOPLPUSH", *pair, TIMEOUT],
        ],
        "set": [["SMOVE", *pair, rng.choice(MEMBERS)]],
    }.get(kind, [])
    of_any_type = [rng.choice(("RENAME", "RENAMENX")), *pair]
    return [*commands, *commands, of_any_type, [rng.choice(("DEL", "UNLINK", "EXISTS")), *keys]]


def generate(rng: Random, is_atomic: bool) -> Commands:
    while True:
        main = rng.choice(list(KINDS))
        for key in KEYS:
            yield ["DEL", key]
        for _ in range(20):
            kind = main if rng.random() < 0.9 else rng.choice(("list", "set", "stream"))
            key, member, number = rng.choice(KEYS), rng.choice(MEMBERS), rng.randrange(1, 9)
            yield KINDS[kind][0].format(key=key, member=member, number=number).split()
            if rng.random() < 0.2:
                yield ["EXPIRE", key, "100000"]
            draw = writing_several_keys if is_atomic and rng.random() < 0.6 else writing_one_key
            yield (command := rng.choice(draw(rng, main)))
            for key in KEYS:
                if key in command and rng.random() < 0.4:
                    yield rng.choice((KINDS[main][1].format(key=key).split(), ["TTL", key]))


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    if command[0].upper() in UNORDERED and expected.items:
        return expected.kind == actual.kind and sorted(expected.items) == sorted(actual.items)
    return is_same_ttl(expected, actual) if command[0].upper() == "TTL" else expected == actual


def is_comparable(command: Command) -> bool:
    """Leaves out what would block for long, or expire during the sequence."""
    words = [word.upper() for word in command]
    if words[0] == "EXPIRE":
        return words[2:] == ["100000"]
    if words[0] == "MSETEX":
        return all(len(word) > 6 for word in words[-1:])
    if words[0] in ("BLMPOP", "BZMPOP"):
        return words[1:2] == [TIMEOUT]
    if words[0].startswith(("BL", "BR", "BZ")):
        return words[-1] == TIMEOUT
    after_block = [after for word, after in zip(words, words[1:], strict=False) if word == "BLOCK"]
    return all(timeout == "5" for timeout in after_block)


# The commands of the first write at most one key.
GATHERED, ATOMIC = (
    Family("redis", partial(generate, is_atomic=is_atomic), KEYWORDS, is_equivalent, is_comparable)
    for is_atomic in (False, True)
)
