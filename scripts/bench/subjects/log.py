"""The write-ahead log: fsync, compaction, rewrites and the scrub."""

import statistics
import time

from bench.client import call, read_info, try_call
from bench.generators import KEYS, QUANTILES, Ticker, benchmark, storage_figures, storage_load
from bench.measure import PER_CPU, PER_SECOND, Comparison, Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.replay import beside_valkey
from bench.servers import AOF, AOF_WITHOUT_REWRITE, MIB, Servers, disk_bytes, lineup, peer, running

RATE = 20_000


def writes(options: Options) -> Rows:
    """SET under each fsync policy, beside Redis with and without log rewrites."""
    for fsync, counts in (("everysec", (200_000, 1_000_000)), ("always", (100_000, 400_000))):
        flags, words = f"--appendfsync {fsync}", "-t set -d 64"
        redis = peer(options, "redis", f"{AOF} {flags}")
        appending = peer(options, "redis", f"{AOF_WITHOUT_REWRITE} {flags}", label="no rewrite")
        with running(lineup(options, redis, appending, flags=flags)) as group:
            for servers in group:
                benchmark(servers, words, 64, options.size(3 * KEYS, 3 * KEYS))
            for depth, count in zip((1, 16), map(options.size, counts), strict=True):
                name = f"SET -P {depth}, `{fsync}`"
                yield from Comparison(options, group).row(name, benchmark, words, depth, count)


def overwrite(
    servers: Servers, options: Options, data: str, rate: int, seconds: float, ticker: Ticker | None
) -> Sample:
    arguments = f"write {data} --clients 50 --pipeline 1 --rate {rate} --seconds {seconds}"
    return storage_load(servers, options, arguments, ticker)


def compaction(options: Options) -> Rows:
    """Latency and log size under steady overwrites, before and during compaction."""
    keys, rate = options.size(1_000_000, 200_000), options.rate or RATE
    data = f"--keys {keys} --size 512"

    def measure(servers: Servers, seconds: float) -> Sample:
        ratios: list[float] = []

        def read_live_bytes() -> int:
            return read_info(servers.port, "log_live_bytes", "persistence")

        def record_size(_: int = 0) -> None:
            ratios.append(disk_bytes(servers.dir) / read_live_bytes())

        sample = overwrite(servers, options, data, rate, seconds, (1, record_size))
        record_size()
        sample["cores busy"] = sample[PER_SECOND] / sample.pop(PER_CPU)
        sample["live, MiB"] = read_live_bytes() / MIB
        return sample | {"mean disk/live": statistics.mean(ratios), "peak disk/live": max(ratios)}

    def run_phases(servers: Servers) -> Phases:
        with servers:
            storage_load(servers, options, f"fill {data} --clients 4 --pipeline 32")
            # The log grows to 1.8 times the live data, and then to where compaction holds it.
            yield "before compaction", measure(servers, 0.8 * keys / rate)
            measure(servers, 0.6 * keys / rate)
            yield "compacting", measure(servers, options.seconds or options.duration(120, 30))

    yield from take_turns(lineup(options), run_phases, min(options.rounds, 3))


def tail(options: Options) -> Rows:
    """Latency of steady SETs during BGREWRITEAOF, beside Valkey, which waits for no replica."""
    data = f"--keys {options.size(1_500_000, 300_000)} --size 64"

    def measure(servers: Servers, group: list[Servers]) -> Sample:
        replies: list[str] = []

        def rewrite(_: int) -> None:
            replies.extend(try_call(port, "BGREWRITEAOF") for port in servers.ports)

        for other in group:
            other.settle()
        ticker = options.duration(3, 3), rewrite
        sample = overwrite(servers, options, data, RATE, options.duration(11, 5), ticker)
        if not any(reply.startswith("Background") for reply in replies):
            raise RuntimeError(f"{servers.name} never rewrote its log: {replies}")
        return {metric: sample[metric] for metric in QUANTILES.values()}

    for name, nodes in (("one node", 1), ("three nodes", 3)):
        with running(beside_valkey(options, nodes)) as group:
            for servers in group:
                servers.place_clients()
                storage_load(servers, options, f"fill {data}")
            yield from Comparison(options, group).row(name, measure, group)


def scrub(options: Options) -> Rows:
    """Latency of steady SETs with and without a scrub at the default rate."""
    data = f"--keys {options.size(10_000_000, 2_000_000)} --size 64"

    def is_scrubbing(servers: Servers) -> bool:
        return read_info(servers.port, "scrub_in_progress", "persistence") == 1

    def measure(servers: Servers) -> Sample:
        load = f"--clients 50 --pipeline 1 --rate {RATE} --seconds {options.duration(10, 3)}"
        found = storage_figures(servers, options, f"write {data} {load}")
        return {metric: found[name] for name, metric in QUANTILES.items()}

    def run_phases(servers: Servers) -> Phases:
        with servers:
            storage_load(servers, options, f"fill {data} --clients 4 --pipeline 32")
            servers.settle()
            for _ in range(options.rounds):
                yield "no scrub", measure(servers)
                call(servers.port, "KV.REPAIR", "SCRUB")
                sample = measure(servers)
                if not is_scrubbing(servers):
                    raise RuntimeError("the scrub has ended before the measurement")
                yield "scrubbing", sample
                call(servers.port, "CONFIG", "SET", "scrub-rate", "0")
                while is_scrubbing(servers):
                    time.sleep(0.1)
                call(servers.port, "CONFIG", "SET", "scrub-rate", "16mb")

    yield from take_turns(lineup(options), run_phases, 1)
