"""BITOP with all its operations."""

from random import Random

from replies.family import KEYS, Commands, Family

OPERATIONS = ("AND", "OR", "XOR", "NOT", "DIFF", "DIFF1", "ANDOR", "ONE")
SOURCES = (*KEYS, "c", "d")


def generate(rng: Random) -> Commands:
    while True:
        key = rng.choice(SOURCES)
        match rng.randrange(10):
            case 0 | 1 | 2 | 3:
                length = rng.choice((0, 1, 3, 8, 33, 200))
                yield ["SET", key, rng.randbytes(length).decode("latin-1")]
            case 4:
                yield rng.choice((["DEL", key], ["DEL", key], ["SADD", key, "m"]))
            case _:
                sources = rng.choices(SOURCES, k=rng.randrange(1, 5))
                yield ["BITOP", rng.choice(OPERATIONS), key, *sources]
                yield ["GET", key]


FAMILY = Family("redis", generate, OPERATIONS)
