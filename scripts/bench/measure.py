"""The measuring loop. Servers take turns, so that a change in the machine's speed affects all."""

import statistics
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Concatenate, ParamSpec

from bench.options import Options
from bench.servers import Servers

PER_CPU, PER_SECOND = "per CPU second", "per second"

# The figures of one round on one server, by metric. The main metric comes first.
Sample = dict[str, float]
Phases = Iterable[tuple[str, Sample]]
Arguments = ParamSpec("Arguments")


class Progress:
    def __init__(self) -> None:
        self.began = self.last_shown = time.monotonic()

    def show(self, text: str) -> None:
        self.last_shown = time.monotonic()
        minutes, seconds = divmod(round(self.last_shown - self.began), 60)
        print(f"[{minutes}:{seconds:02}] {text}", file=sys.stderr, flush=True)

    def show_if_quiet(self, text: str) -> None:
        if time.monotonic() - self.last_shown > 15:
            self.show(f"… {text}")


progress = Progress()


@dataclass
class Row:
    name: str
    # The names of the servers whose figures are divided.
    pairs: list[tuple[str, str]]
    # The figures of all rounds, by metric and server name.
    figures: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    note: str = ""

    def ratio(self, metric: str, pair: tuple[str, str]) -> float | None:
        ours, theirs = (self.figures[metric].get(name) for name in pair)
        if ours and theirs and statistics.median(theirs):
            return statistics.median(ours) / statistics.median(theirs)
        return None


Rows = Iterator[Row]


def take_turns(group: Sequence[Servers], run: Callable[[Servers], Phases], rounds: int) -> Rows:
    """Runs the rounds, and yields a row for each phase that `run` reports."""
    if len({servers.name for servers in group}) < len(group):
        raise RuntimeError("--valkey and --redis are the same product; choose one with --peers")
    pairs = [(one.name, base.name) for one in group for base in one.baselines if base in group]
    rows: dict[str, Row] = {}
    for number in range(1, rounds + 1):
        for servers in group:
            for name, sample in run(servers):
                progress.show_if_quiet(f"{name}: round {number} of {rounds} on {servers.name}")
                figures = rows.setdefault(name, Row(name, pairs)).figures
                for metric, value in sample.items():
                    figures.setdefault(metric, {}).setdefault(servers.name, []).append(value)
    yield from rows.values()


@dataclass
class Comparison:
    """Servers that get the same loads. `rounds` overrides --rounds."""

    options: Options
    group: Sequence[Servers]
    rounds: int | None = None

    def row(
        self,
        name: str,
        load: Callable[Concatenate[Servers, Arguments], Sample],
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Rows:
        """Yields the row of `load(servers, …)`, unless --match excludes it."""
        if self.options.match.search(name):
            rounds = self.rounds or self.options.rounds
            yield from take_turns(self.group, lambda s: [(name, load(s, *args, **kwargs))], rounds)
