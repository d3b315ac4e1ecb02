"""Describes a load for benches/replay_load.rs, whose header explains the placeholders."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

Command = Sequence[str | bytes]
Operation = Sequence[Command]

VALUE = hashlib.sha256(b"a value of 64 bytes").hexdigest()


@dataclass(frozen=True)
class Load:
    name: str
    operations: Sequence[Operation]
    # Run once for each key, on an empty server.
    fill: Operation = ()
    # Run as often as the load, before and after each round, so that all rounds meet the same data.
    before: Operation = ()
    after: Operation = ()
    # Whether only a new `fill` can undo a round.
    needs_refill: bool = False
    keys: int = 100_000
    range: int = 100_000
    # More operations in one round would change the size of the values too much.
    count_max: int = 5_000_000
    # Replayed traffic meets other data than when it was recorded.
    allows_errors: bool = False


def sha(script: str) -> str:
    return hashlib.sha1(script.encode()).hexdigest()
