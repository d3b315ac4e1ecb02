"""Compares Kvorum with Valkey on what programs send. Run it by scripts/bench_traffic.sh.

Figures are operations per second of the servers' CPU time, as medians of rounds in which the
servers take turns. Both write a log with `appendfsync everysec`. Except in the part `tail`,
Valkey never rewrites its log, which is in its favour.
"""

import argparse
import pathlib
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

import bench
from chaos.resp import encode
from jobs.leadership import await_leader, await_stable
from jobs.servers import ask, await_reply, info_number
from traffic import cache, large, patterns, recording, sweep, tail
from traffic.load import VALUE, Load, Operation

# Operations of the run that sizes the first round.
PROBE_COUNT = 16

# A server that uses less than this share of a core has finished its deferred work.
IDLE_SHARE = 0.2
IDLE_POLL_SECONDS = 0.005

# Kvorum compresses the old entries of a stream within this time.
COMPRESSION_DELAY_SECONDS = 6


class Contestant:
    """Servers under load. Clients connect to `port`."""

    def __init__(self, options: argparse.Namespace, servers: bench.Servers, port: int) -> None:
        self.options, self.servers, self.port = options, servers, port
        self.waits_for_replica = False
        self.filled_with: Operation | None = None
        self.errors = 0

    def cpu_seconds(self) -> float:
        # The id that clock_getcpuclockid(3) returns on Linux.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.servers.processes)

    def settle(self) -> float:
        """Waits for replicas and background threads, and returns the CPU time so far."""
        used = self.cpu_seconds()
        for _ in range(1_000):
            time.sleep(IDLE_POLL_SECONDS)
            before, used = used, self.cpu_seconds()
            if used - before < IDLE_SHARE * IDLE_POLL_SECONDS:
                break
        return used

    def play(self, load: Load, operations: Sequence[Operation], count: int) -> float:
        """Returns the CPU seconds that `count` operations take."""
        path = self.servers.dir / "load.resp"
        commands = (command for operation in operations for command in (*operation, []))
        path.write_bytes(b"".join(map(encode, commands)))
        command = [self.options.replay_load, str(path), "--port", str(self.port)]
        command += ["--count", str(count), "--keys", str(load.keys), "--range", str(load.range)]
        command += ["--pipeline", str(self.options.pipeline), *["--wait"] * self.waits_for_replica]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as generator:
            assert generator.stdin and generator.stdout
            generator.stdout.readline()
            before = self.settle()
            print(file=generator.stdin, flush=True)
            result = generator.stdout.readline().split(" ", 2)
            used = self.settle() - before
        if len(result) < 3 or int(result[1]) and not load.allows_errors:
            raise RuntimeError(f"{load.name} failed on {self.servers.name}: {result[2:]}")
        self.errors = int(result[1])
        return used

    def round(self, load: Load, count: int) -> float:
        """Operations per CPU second."""
        if self.filled_with != load.fill:
            ask(self.port, "FLUSHALL")
            for script in patterns.SCRIPTS:
                ask(self.port, "SCRIPT", "LOAD", script)
            if load.fill:
                self.play(load, [load.fill], load.keys)
            self.filled_with = load.fill
        if load.before:
            self.play(load, [load.before], count)
        used = self.play(load, load.operations, count)
        if load.after:
            self.play(load, [load.after], count)
        if load.needs_refill:
            self.filled_with = None
        return count / used

    def round_size(self, load: Load, seconds: float) -> int:
        """Warms up, and returns the number of operations that take about so long."""
        count = min(PROBE_COUNT, load.count_max)
        while True:
            wanted = min(max(round(self.round(load, count) * seconds), 4), load.count_max)
            if wanted <= 8 * count:
                return wanted
            count = wanted // 4


def start_kvorum(options: argparse.Namespace, nodes: int, r: int = 1) -> Contestant:
    servers = bench.start_kvorum(options, nodes, nodes, r, min(nodes, 2))
    if nodes == 1:
        return Contestant(options, servers, servers.ports[0])
    await_stable(servers.ports)
    return Contestant(options, servers, await_leader(servers.ports))


def start_valkey(options: argparse.Namespace, nodes: int) -> Contestant:
    servers = bench.Servers("Valkey")
    servers.ports = bench.free_ports(nodes)
    for port in servers.ports:
        command = [options.valkey, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        command += ["--dir", str(servers.dir), "--dbfilename", f"{port}.rdb"]
        command += ["--appendonly", "yes", "--appenddirname", str(port)]
        command += ["--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0"]
        if port != servers.ports[0]:
            command += ["--replicaof", "127.0.0.1", str(servers.ports[0])]
        servers.spawn(command)
        bench.await_word(port, "PONG", "PING")
    for port in servers.ports[1:]:
        bench.await_word(port, "master_link_status:up", "INFO", "replication")
    contestant = Contestant(options, servers, servers.ports[0])
    contestant.waits_for_replica = nodes > 1
    return contestant


@dataclass(frozen=True)
class Row:
    name: str
    ours: list[float]
    theirs: list[float]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ours) / statistics.median(self.theirs)

    def cells(self) -> list[str]:
        return [self.name, bench.shown(self.ours), bench.shown(self.theirs), f"{self.ratio:.2f}"]


def compare(pair: Sequence[Contestant], name: str, load: Load, seconds: float) -> Row:
    sizes = [contestant.round_size(load, seconds) for contestant in pair]
    rounds = [
        [contestant.round(load, size) for contestant, size in zip(pair, sizes, strict=True)]
        for _ in range(pair[0].options.rounds)
    ]
    if any(contestant.errors for contestant in pair):
        shares = (f"{one.errors / size:.1%}" for one, size in zip(pair, sizes, strict=True))
        name += f" (errors: {' and '.join(shares)})"
    row = Row(name, *map(list, zip(*rounds, strict=True)))
    bench.progress(row.cells())
    return row


def compare_each(options: argparse.Namespace, loads: Sequence[Load], nodes: int) -> list[list[str]]:
    """Runs each load on new servers."""
    rows = []
    for load in (load for load in loads if options.match.search(load.name)):
        pair = start_kvorum(options, nodes), start_valkey(options, nodes)
        rows.append(compare(pair, load.name, load, 0.2 if options.quick else 1.0).cells())
        bench.stop_all()
    return rows


HEADS = ["load", "Kvorum", "Valkey", "ratio"]


def common_patterns(options: argparse.Namespace, out: list[str]) -> None:
    out.append("## Common patterns, one node\n")
    bench.table(out, HEADS, compare_each(options, patterns.PATTERNS, 1))


def recorded_mixes(options: argparse.Namespace) -> list[Load]:
    options.recordings.mkdir(parents=True, exist_ok=True)
    loads = []
    for name, job in recording.JOBS.items():
        path = options.recordings / f"{job}.monitor"
        if options.match.search(name):
            if not path.exists():
                bench.progress([f"recording {job}"])
                path.write_bytes(recording.record(job, start_valkey(options, 1).port))
                bench.stop_all()
            loads.append(recording.load_of(name, path))
    return loads


def mixes(options: argparse.Namespace, out: list[str]) -> None:
    out.append("## Replayed programs, one node\n")
    bench.table(out, HEADS, compare_each(options, recorded_mixes(options), 1))


def three_nodes(options: argparse.Namespace, out: list[str]) -> None:
    out.append("""## Replayed programs, three nodes

Kvorum has W=2. Valkey has a primary and two replicas, with `WAIT 1 0` after each batch.
""")
    bench.table(out, HEADS, compare_each(options, recorded_mixes(options), 3))


def quorum(options: argparse.Namespace, out: list[str]) -> None:
    out.append("## Level `quorum`, three nodes\n")
    pair = start_kvorum(options, 3, r=2), start_kvorum(options, 3)
    load = Load("SET", [[["SET", patterns.KEY, VALUE]]])
    row = compare(pair, load.name, load, 0.2 if options.quick else 1.0)
    bench.stop_all()
    bench.table(out, ["load", "`quorum`", "`eventual`", "ratio"], [row.cells()])


def all_commands(options: argparse.Namespace, out: list[str]) -> None:
    rows = []
    for shape in sweep.shapes():
        named = [(f"{load.name}, {shape.name}", load) for load in sweep.loads(shape)]
        if named := [(name, load) for name, load in named if options.match.search(name)]:
            pair = start_kvorum(options, 1), start_valkey(options, 1)
            seconds = 0.02 if options.quick else 0.1
            rows += [compare(pair, name, load, seconds) for name, load in named]
            bench.stop_all()
    rows.sort(key=lambda row: row.ratio)
    ratios = [row.ratio for row in rows] or [0]
    out.append(f"""## All data commands, one node

{len(rows)} cases, median ratio {statistics.median(ratios):.2f}; {sum(r < 0.8 for r in ratios)} \
are below 0.8. scripts/traffic/sweep.py explains the letters.
""")
    bench.table(out, HEADS, [row.cells() for row in rows])


def tail_latency(options: argparse.Namespace, out: list[str]) -> None:
    keys, seconds = (300_000, 5) if options.quick else (1_500_000, 11)
    load = tail.SteadyWrites(options.storage_load, keys, seconds)
    out.append(f"""## Latency during log rewrites

Milliseconds at {tail.RATE:,} SETs a second over {keys:,} keys, with BGREWRITEAOF on every node \
every {tail.REWRITE_EVERY_SECONDS} s. On three nodes only Kvorum waits for a replica.
""")
    rows = []
    for nodes in (1, 3):
        pair = start_kvorum(options, nodes), start_valkey(options, nodes)
        for contestant in pair:
            load.fill(contestant.port)
        rounds: tuple[list[dict[str, float]], ...] = ([], [])
        for _ in range(options.rounds):
            for contestant, figures in zip(pair, rounds, strict=True):
                for other in pair:
                    other.settle()
                figures.append(load.measure(contestant.port, contestant.servers.ports))
        bench.stop_all()
        for name in tail.QUANTILES:
            ours, theirs = (statistics.median(one[name] for one in side) for side in rounds)
            cells = (f"{figure:.2f}" for figure in (ours, theirs, theirs / ours))
            rows.append([f"{name}, N={nodes}", *cells])
            bench.progress(rows[-1])
    bench.table(out, ["latency", "Kvorum", "Valkey", "ratio"], rows)


def large_collections(options: argparse.Namespace, out: list[str]) -> None:
    """Kvorum alone: Valkey cannot hold more than its memory."""
    count, megabytes = (200_000, 20) if options.quick else (1_000_000, 100)
    sizes = (count, megabytes), (count // 10, max(megabytes // 10, 10)), (count, 0)
    for elements, limit in sizes:
        out.append(f"## A list and a hash of {elements:,} elements, `maxmemory {limit}mb`\n")
        contestant = start_kvorum(options, 1)
        ask(contestant.port, "CONFIG", "SET", "maxmemory", f"{limit}mb")
        phases = large.LargeCollections(contestant.port, contestant.servers.processes[0].pid)
        rows = []
        for row in phases.run(elements):
            bench.progress(row)
            rows.append(row)
        bench.stop_all()
        bench.table(out, large.HEADS, rows)


def resident_megabytes(contestant: Contestant) -> int:
    """The resident memory of the largest server."""
    return max(info_number(port, "used_memory_rss") for port in contestant.servers.ports) >> 20


def long_stream(options: argparse.Namespace, out: list[str]) -> None:
    count = 1_000_000 if options.quick else 10_000_000
    out.append(f"## A stream of {count:,} entries of three short fields\n")
    rng = random.Random(1)

    def reading() -> Operation:
        sensor, celsius = str(rng.randrange(10_000)), f"{rng.uniform(-10, 40):.1f}"
        state = rng.choice(["running", "idle", "stopped"])
        return [["XADD", "stream", "*", "sensor", sensor, "temperature", celsius, "state", state]]

    add = Load("XADD", [reading() for _ in range(100_000)])
    rows: list[list[str]] = []
    limit = 0
    for start in (start_valkey, start_kvorum, start_kvorum):
        contestant = start(options, 1)
        ask(contestant.port, "CONFIG", "SET", "maxmemory", str(limit if len(rows) == 2 else 0))
        first_ms = int(time.time() * 1_000)
        added = contestant.play(add, add.operations, count) / count
        starts = range(first_ms, int(time.time() * 1_000) - 100, 3)
        ranges = [[["XRANGE", "stream", str(ms), "+", "COUNT", "10"]] for ms in starts]
        read = Load("XRANGE", ranges)
        time.sleep(COMPRESSION_DELAY_SECONDS)
        used = info_number(contestant.port, "used_memory")
        sizes = (str(used >> 20), str(resident_megabytes(contestant)))
        ranged = contestant.play(read, read.operations, len(starts)) / len(starts)
        name = contestant.servers.name + f", `maxmemory {limit >> 20}mb`" * (len(rows) == 2)
        rows.append([name, *sizes, f"{added * 1e6:.1f}", f"{ranged * 1e6:.1f}"])
        bench.progress(rows[-1])
        limit = limit or used // 10
        bench.stop_all()
    bench.table(out, ["server", "used, MB", "RSS, MB", "XADD, µs", "XRANGE of 10, µs"], rows)


def hit_rates(options: argparse.Namespace, out: list[str]) -> None:
    keys = 200_000 if options.quick else 1_000_000
    out.append(f"## Hit rates in percent, Zipf over {keys:,} keys\n")
    load, rows = cache.ZipfLoad(keys, 3 * keys), []
    for policy in ("allkeys-lru", "allkeys-lfu"):
        row, count = [policy], keys // 10
        for start in (start_kvorum, start_valkey):
            port = start(options, 1).port
            ask(port, "CONFIG", "SET", "maxmemory-policy", policy)
            cache.limit_to_keys(port, count)
            row.append(f"{load.hit_percent(port):.1f}")
            count = cache.key_count(port)
            row.append(str(count))
            bench.stop_all()
        bench.progress(row)
        rows.append(row)
    bench.table(out, ["policy", "Kvorum", "its keys", "Valkey", "its keys"], rows)


def steady_eviction(options: argparse.Namespace, out: list[str]) -> None:
    """Kvorum alone. An error reply ends the run."""
    period, jobs = 6 if options.quick else 60, 10_000
    out.append("## New keys at full speed, three nodes, `maxmemory 64mb`, `allkeys-lru`\n")
    contestant = start_kvorum(options, 3)
    port, ports = contestant.port, contestant.servers.ports
    for node in ports:
        ask(node, "CONFIG", "SET", "maxmemory", "64mb", "maxmemory-policy", "allkeys-lru")
    await_reply(port, re.compile("OK"), "KV.KEYSPACE", "CREATE", "job:", "POLICY", "noeviction")
    names = [f"job:{number}" for number in range(jobs)]
    large.Client(port).call([["SET", name, VALUE] for name in names])
    load = Load("SET", [[["SET", patterns.KEY, VALUE]]], keys=1_000_000_000)
    rows, began, count = [], time.monotonic(), 20_000 * period
    for seconds in range(period, 11 * period, period):
        started = time.monotonic()
        contestant.play(load, load.operations, count)
        # Each run is sized to end with its period, so that the load hardly pauses.
        rate = count / (time.monotonic() - started)
        elapsed = round(time.monotonic() - began)
        count = round(rate * max(seconds + period - elapsed, 1))
        files = (path for path in contestant.servers.dir.rglob("*") if path.is_file())
        disk = sum(path.stat().st_blocks for path in files) // 2_048 // len(ports)
        evicted = sum(info_number(node, "evicted_keys") for node in ports)
        figures = (elapsed, evicted, cache.key_count(port), resident_megabytes(contestant), disk)
        rows.append(list(map(str, figures)))
        bench.progress(rows[-1])
    left = ask(port, "EXISTS", *names).strip(":\r\n")
    bench.stop_all()
    bench.table(out, ["seconds", "evicted", "keys", "RSS, MB", "disk per node, MB"], rows)
    out.append(f"{left} of the {jobs} keys of a `noeviction` keyspace are left.\n")


PARTS = {
    "patterns": common_patterns,
    "mixes": mixes,
    "three": three_nodes,
    "quorum": quorum,
    "sweep": all_commands,
    "tail": tail_latency,
    "large": large_collections,
    "stream": long_stream,
    "hits": hit_rates,
    "eviction": steady_eviction,
}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench_traffic.sh", description=__doc__.split(".")[0])
    add = parser.add_argument
    add("--only", nargs="+", choices=PARTS, default=list(PARTS), help="the parts (default: all)")
    add("--match", type=re.compile, default="", metavar="REGEX", help="only loads with such a name")
    add("--quick", action="store_true", help="rounds a fifth as long")
    add("--rounds", type=int, help="rounds of each load (default: 5, quick: 3)")
    add("--pipeline", type=int, default=16, help="operations in a client's batch (default: 16)")
    add("--kvorum", default="target/release/kvorum", metavar="FILE", help="the binary to measure")
    add("--kvorum-args", default="", metavar="ARGS", help="more arguments for `kvorum server`")
    add("--valkey", default="valkey-server", metavar="FILE", help="Valkey 9 or later")
    add("--replay-load", default="target/release/examples/replay_load", metavar="FILE",
        help="the load generator")
    add("--storage-load", default="target/release/examples/storage_load", metavar="FILE",
        help="the load generator of the part `tail`")
    add("--recordings", type=pathlib.Path, default="target/recordings", metavar="DIR",
        help="where recordings of the jobs are kept; missing ones are made")
    add("--output", metavar="FILE", help="a file for the tables as well")
    options: argparse.Namespace = bench.parse(parser)
    for flag in ("kvorum", "valkey", "replay_load", "storage_load"):
        if not shutil.which(program := getattr(options, flag)):
            parser.error(f"{program} is not an executable; see --{flag.replace('_', '-')}")
    return options


def main() -> None:
    options = arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    out = [bench.headline(options, "Kvorum and Valkey on what programs send")]
    try:
        for name in options.only:
            PARTS[name](options, out)
    except (OSError, RuntimeError) as error:
        sys.exit(f"bench_traffic: {error}")
    finally:
        bench.stop_all()
        # The parts that were completed are worth having after a failure too.
        bench.publish(options, out)


if __name__ == "__main__":
    main()
