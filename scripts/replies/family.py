"""What the generator of a command family provides, and the parts that generators share."""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from random import Random

from replies.connection import Reply

Command = list[str]

# Yields commands without end, and receives the reference server's reply to each. A command that
# was corrupted or skipped gets an error reply.
Commands = Generator[Command, Reply, None]

# Two keys share a slot, so that requests run both within a vnode and across vnodes.
KEYS = ("{a}1", "{a}2", "b")

# The two servers do not run a command at the same instant.
TTL_TOLERANCE_SECONDS = 5

# A TTL of this many milliseconds outlasts a sequence.
LONG_TTL = 1_000_000

YEAR_2100_SECONDS = 4_102_444_800


def is_equal(_command: Command, expected: Reply, actual: Reply) -> bool:
    return expected == actual


@dataclass(frozen=True)
class Family:
    # The server whose replies count: "redis" or "valkey".
    reference: str
    generate: Callable[[Random], Commands]
    # Words that corrupted commands get, in addition to generic ones.
    keywords: Sequence[str]
    # Whether Kvorum's reply is as good as the reference server's.
    is_equivalent: Callable[[Command, Reply, Reply], bool] = is_equal
    # False for a command whose outcome depends on timing, or that is known to differ.
    is_comparable: Callable[[Command], bool] = lambda _: True


def shuffled(rng: Random, *groups: Command) -> Command:
    """The words of the groups, with the groups in random order."""
    return [word for group in rng.sample(groups, len(groups)) for word in group]


def maybe(rng: Random, chance: float, *words: str) -> Command:
    return list(words) if rng.random() < chance else []


def future_expiry(rng: Random) -> Command:
    """An expiry option that does not take effect during the sequence."""
    amount = rng.randrange(1, 9) * LONG_TTL
    at = YEAR_2100_SECONDS + amount
    unit, amount = rng.choice([("EX", amount), ("PX", amount), ("EXAT", at), ("PXAT", at * 1000)])
    return [unit, str(amount)]


def expiry_amounts(command: Command, *units: str) -> list[int]:
    """The numbers that follow any of the options `units`."""
    pairs = zip(command, command[1:], strict=False)
    return [int(amount) for unit, amount in pairs if unit.upper() in units and amount.isdecimal()]


def is_same_ttl(expected: Reply, actual: Reply) -> bool:
    """Compares TTLs in seconds, or arrays of them."""
    if expected.kind == actual.kind == ":" and min(int(expected.text), int(actual.text)) > 0:
        return abs(int(expected.text) - int(actual.text)) <= TTL_TOLERANCE_SECONDS
    if expected.items and len(expected.items) == len(actual.items):
        return expected.kind == actual.kind and all(map(is_same_ttl, expected.items, actual.items))
    return expected == actual
