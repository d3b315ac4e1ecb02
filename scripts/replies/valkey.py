"""What only Valkey has: DELIFEQ, and ZSCAN with NOSCORES."""

from random import Random

from replies.connection import Reply
from replies.family import KEYS, Command, Commands, Family, maybe, shuffled

WORDS = ("", "7", "07", "ab", "ac", "b")


def generate(rng: Random) -> Commands:
    while True:
        key, word = rng.choice(KEYS), rng.choice(WORDS)
        match rng.randrange(10):
            case 0:
                yield rng.choice((["SET", key, word], ["DEL", key], ["SADD", key, word]))
            case 1 | 2 | 3:
                yield ["DELIFEQ", key, word]
            case 4 | 5 | 6:
                yield ["ZADD", key, rng.choice(("1", "2.5", "-3")), word]
            case _:
                options = (maybe(rng, 0.7, "NOSCORES"), maybe(rng, 0.3, "MATCH", "a*"))
                name = rng.choices(("ZSCAN", "SSCAN"), (5, 1))[0]
                yield [name, key, "0", *shuffled(rng, *options, maybe(rng, 0.3, "COUNT", "99"))]


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    if not command[0].upper().endswith("SCAN") or not expected.items or not actual.items:
        return expected == actual
    # The order of a page is unspecified.
    pages = [(reply.items[0], sorted(reply.items[1].items)) for reply in (expected, actual)]
    return pages[0] == pages[1]


def is_comparable(command: Command) -> bool:
    """Only cursor 0 means the same to both servers."""
    return not command[0].upper().endswith("SCAN") or command[2:3] == ["0"]


FAMILY = Family("valkey", generate, ("NOSCORES", "NOVALUES", "MATCH"), is_equivalent, is_comparable)
