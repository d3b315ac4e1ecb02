"""HSETEX, HGETEX and HGETDEL, among the older hash commands that show their effects."""

from random import Random

from replies.connection import Reply
from replies.family import (
    KEYS,
    LONG_TTL,
    Command,
    Commands,
    Family,
    expiry_amounts,
    future_expiry,
    is_same_ttl,
    maybe,
    shuffled,
)

FIELDS = ("f", "g", "h", "", "FIELDS")
VALUES = ("", "v", "7", "EX", "a longer value " * 9)


def ttl_option(rng: Random, flag: str) -> Command:
    past = rng.choice((["EX", "0"], ["PX", "0"], ["EXAT", "1"], ["PXAT", "0"]))
    return rng.choices(([], [flag], future_expiry(rng), past), (2, 2, 4, 1))[0]


def generate(rng: Random) -> Commands:
    yield ["SET", "text", "v"]
    while True:
        key = rng.choices((*KEYS, "text"), (12, 4, 4, 1))[0]
        names = rng.choices(FIELDS, k=rng.randrange(1, 4))
        head = ["FIELDS", str(len(names))]
        match rng.randrange(10):
            case 0 | 1 | 2 | 3:
                pairs = [word for name in names for word in (name, rng.choice(VALUES))]
                condition = maybe(rng, 0.4, rng.choice(("FNX", "FXX")))
                ttl = ttl_option(rng, "KEEPTTL")
                yield ["HSETEX", key, *shuffled(rng, condition, ttl, [*head, *pairs])]
            case 4 | 5:
                yield ["HGETEX", key, *shuffled(rng, ttl_option(rng, "PERSIST"), [*head, *names])]
            case 6:
                yield ["HGETDEL", key, *head, *names]
            case 7:
                yield ["HTTL", key, "FIELDS", str(len(FIELDS)), *FIELDS]
            case 8:
                yield ["HMGET", key, *FIELDS]
            case _:
                yield rng.choice((["HLEN", key], ["HEXPIRE", key, "0", *head, *names]))


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    return is_same_ttl(expected, actual) if command[0].upper() == "HTTL" else expected == actual


def is_comparable(command: Command) -> bool:
    if command[0].upper() == "HEXPIRE":
        # Kvorum parses it as Redis 7.4 does, which has other errors and a fixed order.
        return command[2:5] == ["0", "FIELDS", str(len(command) - 5)] and len(command) > 5
    return not any(0 < amount < LONG_TTL for amount in expiry_amounts(command, "EX", "PX"))


KEYWORDS = ("FIELDS", "FNX", "FXX", "NX", "EX", "PXAT", "KEEPTTL", "PERSIST", "70368744177664")

FAMILY = Family("redis", generate, KEYWORDS, is_equivalent, is_comparable)
