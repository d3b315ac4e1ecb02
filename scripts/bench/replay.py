"""Loads for benches/replay_load.rs, whose header explains the placeholders."""

import hashlib
import select
import shlex
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bench.client import Command, send_all
from bench.generators import LOAD_SECONDS_MAX, spawn
from bench.measure import PER_CPU, Comparison, Rows, Sample
from bench.options import Options
from bench.servers import AOF_WITHOUT_REWRITE, Redis, Servers, lineup, peer, running
from chaos.resp import encode

Operation = Sequence[Command]

KEY = "key:__key_index_"
VALUE = hashlib.sha256(b"a value of 64 bytes").hexdigest()


@dataclass(frozen=True)
class Load:
    name: str
    operations: Sequence[Operation]
    scripts: Sequence[str] = ()
    # Run once for each key, on an empty server.
    fill: Operation = ()
    # The pause after it.
    rest_seconds: int = 0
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


class Player:
    """Replays loads on running servers, and tracks which data they hold."""

    def __init__(self, options: Options, servers: Servers) -> None:
        self.options, self.servers = options, servers
        self.filled_with: Operation | None = None
        self.error_share = 0.0
        if "--layout spread" not in servers.flags:
            servers.place_clients(options.clients_at)

    def play(self, load: Load, count: int, setup: Operation = ()) -> float:
        """Returns the CPU seconds of `count` operations of the load, or runs `setup` as often."""
        servers, path = self.servers, self.servers.dir / "load.resp"
        operations = [setup] if setup else load.operations
        path.write_bytes(b"".join(encode(command) for one in operations for command in (*one, [])))
        arguments = f"{shlex.quote(str(path))} --port {servers.port} --count {count}"
        arguments += f" --keys {load.keys} --range {load.range}"
        arguments += f" --pipeline {self.options.pipeline or 16}"
        arguments += " --wait" if isinstance(servers, Redis) and servers.nodes > 1 else ""
        read_clock = servers.cpu_seconds if setup else servers.settle
        with spawn(self.options.programs["replay_load"], arguments) as generator:

            def read_line() -> str:
                assert generator.stdout
                if not select.select([generator.stdout], [], [], LOAD_SECONDS_MAX)[0]:
                    raise TimeoutError(f"{load.name} hangs on {servers.name}")
                if line := generator.stdout.readline():
                    return str(line)
                servers.check_running()
                raise RuntimeError(f"{load.name} on {servers.name}: {generator.communicate()[1]}")

            read_line()
            before = read_clock()
            print(file=generator.stdin, flush=True)
            _, errors, first_error = read_line().split(" ", 2)
            used = read_clock() - before
        if int(errors) and not load.allows_errors:
            raise RuntimeError(f"{load.name} on {servers.name}: {first_error}")
        self.error_share = int(errors) / count
        return used

    def run_round(self, load: Load, count: int) -> Sample:
        if self.filled_with != load.fill:
            scripts = [["SCRIPT", "LOAD", script] for script in load.scripts]
            send_all(self.servers.port, [["FLUSHALL"], *scripts])
            if load.fill:
                self.play(load, load.keys, load.fill)
                time.sleep(load.rest_seconds)
        if load.before:
            self.play(load, count, load.before)
        used = self.play(load, count)
        if load.after:
            self.play(load, count, load.after)
        self.filled_with = None if load.needs_refill else load.fill
        return {PER_CPU: count / used}

    def size_round(self, load: Load, seconds: float) -> int:
        """Warms up, and returns the number of operations that take about so much CPU time."""
        count = min(16, load.count_max)
        while True:
            wanted = count_for(load, self.run_round(load, count), seconds)
            if wanted <= 8 * count:
                return wanted
            count = wanted // 4


def count_for(load: Load, sample: Sample, seconds: float) -> int:
    """The number of operations that take so much CPU time at the rate of a sample."""
    return min(max(round(sample[PER_CPU] * seconds), 4), load.count_max)


def beside_valkey(options: Options, nodes: int = 1, flags: str = "") -> list[Servers]:
    """Both write a log. Valkey does not rewrite its own, which is in its favour."""
    valkey = peer(options, "valkey", AOF_WITHOUT_REWRITE, nodes)
    return lineup(options, valkey, nodes=nodes, flags=flags)


def replay(
    options: Options, group: Sequence[Servers], loads: Iterable[Load], round_seconds: float = 1
) -> Rows:
    """Starts the servers, and compares them on each load."""
    if not (loads := [load for load in loads if options.match.search(load.name)]):
        return

    def run_round(servers: Servers, load: Load, counts: dict[Servers, int]) -> Sample:
        while True:
            sample = players[servers].run_round(load, counts[servers])
            # After a disturbed trial, a round is too short to measure more than fixed costs.
            if (wanted := count_for(load, sample, seconds)) <= 4 * counts[servers]:
                return sample
            counts[servers] = wanted

    seconds = options.duration(round_seconds, round_seconds / 5)
    with running(group):
        players = {servers: Player(options, servers) for servers in group}
        for load in loads:
            counts = {servers: players[servers].size_round(load, seconds) for servers in group}
            for row in Comparison(options, group).row(load.name, run_round, load, counts):
                if any(shares := [player.error_share for player in players.values()]):
                    row.note = f" (errors: {', '.join(f'{share:.1%}' for share in shares)})"
                yield row
