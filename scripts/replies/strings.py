"""MSETEX, DELEX, DIGEST, and the conditions of SET."""

from random import Random

from replies.connection import Reply
from replies.family import (
    KEYS,
    LONG_TTL,
    YEAR_2100_SECONDS,
    Command,
    Commands,
    Family,
    expiry_amounts,
    future_expiry,
    is_same_ttl,
    maybe,
    shuffled,
)

# XXH3 has a separate algorithm for each of these ranges of lengths.
VALUES = ("", "7", "-12345", "\xff" * 12, "v" * 100, "w" * 200, "long " * 900)
COMPARISONS = ("IFEQ", "IFNE", "IFDEQ", "IFDNE")
DIGEST_LENGTH = 16


def comparison(rng: Random, digests: list[str]) -> Command:
    word = rng.choice(COMPARISONS)
    digest = rng.choice(digests[-3:])
    operands = (digest, digest.upper()) if word.startswith("IFD") else VALUES
    return [word, rng.choice(operands)]


def generate(rng: Random) -> Commands:
    digests = ["0" * DIGEST_LENGTH]
    while True:
        key = rng.choice(KEYS)
        ttl = rng.choice(([], ["KEEPTTL"], future_expiry(rng)))
        existence = maybe(rng, 0.5, rng.choice(("NX", "XX")))
        match rng.randrange(14):
            case 0 | 1 | 2 | 3:
                condition = comparison(rng, digests) if rng.random() < 0.8 else existence
                options = shuffled(rng, condition, ttl, maybe(rng, 0.3, "GET"))
                yield ["SET", key, rng.choice(VALUES), *options]
            case 4 | 5:
                keys = rng.choices(KEYS, k=rng.randrange(1, 4))
                pairs = [word for one in keys for word in (one, rng.choice(VALUES))]
                yield ["MSETEX", str(len(keys)), *pairs, *shuffled(rng, existence, ttl)]
            case 6 | 7:
                yield ["DELEX", key, *maybe(rng, 0.85, *comparison(rng, digests))]
            case 8 | 9 | 10:
                reply = yield ["DIGEST", key]
                if reply.kind == "$" and not reply.is_null:
                    digests.append(reply.text)
            case 11:
                yield ["TTL", key]
            case 12:
                yield ["MGET", *KEYS]
            case _:
                yield rng.choice((["SADD", key, "m"], ["INCR", key]))


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    return is_same_ttl(expected, actual) if command[0].upper() == "TTL" else expected == actual


def expires_soon(command: Command) -> bool:
    limits = {"EX": LONG_TTL, "PX": LONG_TTL, "EXAT": YEAR_2100_SECONDS}
    limits["PXAT"] = YEAR_2100_SECONDS * 1000
    return any(
        0 < amount < limit
        for unit, limit in limits.items()
        for amount in expiry_amounts(command, unit)
    )


def is_comparable(command: Command) -> bool:
    options = [word.upper() for word in command[3:]] if command[0].upper() == "SET" else []
    # Redis accepts NX or XX after a comparison, but not before it. Kvorum rejects both orders.
    has_two_conditions = {"NX", "XX"} & set(options) and set(COMPARISONS) & set(options)
    # Redis sends two replies to this request: the old value, and then the error.
    gets_with_bad_digest = "GET" in options and any(
        word.startswith("IFD") and len(operand) != DIGEST_LENGTH
        for word, operand in zip(options, options[1:], strict=False)
    )
    return not (expires_soon(command) or has_two_conditions or gets_with_bad_digest)


KEYWORDS = (*COMPARISONS, "NX", "XX", "GET", "EX", "PXAT", "KEEPTTL", "PERSIST", "g" * 16)

FAMILY = Family("redis", generate, KEYWORDS, is_equivalent, is_comparable)
