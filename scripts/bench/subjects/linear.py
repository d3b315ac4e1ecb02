"""Level `linear`. A warm-up sizes the rounds, so their duration hardly depends on the disk."""

from collections.abc import Callable, Iterator
from functools import partial

from bench.client import call
from bench.generators import CLIENTS, DATA, GET, KEYS, SET, benchmark
from bench.measure import PER_SECOND, Comparison, Rows, Sample
from bench.options import Options
from bench.servers import Servers, kvorum, lineup, running
from bench.subjects.memory import fill_strings
from bench.subjects.transactions import CALL_LIMITER, LIMITER
from jobs.servers import linear_group

# On a single list, the work of `eventual` replicas can grow with the list's length, which would
# flatter the ratio.
LISTS = 1_000
LOADS = {
    # First, while all clusters have seen the same writes.
    "GET": GET,
    "SET": SET,
    "INCR": "INCR counter:__rand_int__",
    "LPUSH": f"LPUSH list:__rand_int__ {DATA}",
    "a rate limiter in Lua": CALL_LIMITER,
}


def linear_lineup(options: Options, *baselines: Servers, fsync: str = "always") -> list[Servers]:
    return lineup(options, *baselines, flags=f"--level linear --linear-fsync {fsync}", nodes=3)


def size_round(load: Callable[[int], Sample], batch: int, seconds: float) -> int:
    """Warms up, and returns the number of requests, in whole batches, that take about so long."""
    return batch * max(round(load(batch * 20)[PER_SECOND] * seconds / batch), 10)


def comparisons(options: Options, keys: int, *loads: str) -> Iterator[tuple[str, str, Comparison]]:
    """Each fsync policy and load, with running clusters that hold the same keys."""
    for fsync in ("always", "everysec"):
        eventual = kvorum(options, "eventual", f"--appendfsync {fsync}", nodes=3)
        quorum = kvorum(options, "quorum", f"--r 2 --appendfsync {fsync}", nodes=3)
        with running(linear_lineup(options, eventual, quorum, fsync=fsync)) as group:
            for servers in group:
                servers.place_clients(options.clients_at)
                fill_strings(servers, keys)
                call(servers.port, "SCRIPT", "LOAD", LIMITER)
            for load in loads:
                baseline = quorum if load == "GET" else eventual
                yield fsync, load, Comparison(options, [*group[:-2], baseline])


def run(options: Options) -> Rows:
    """Level `linear`: writes beside `eventual`, and GET beside `quorum`."""

    def send(servers: Servers, load: str, depth: int, requests: int) -> Sample:
        servers.place_clients(options.clients_at)
        if load == "LPUSH":
            call(servers.port, "DEL", *(f"list:{number:012}" for number in range(LISTS)))
        return benchmark(servers, LOADS[load], depth, requests, LISTS if load == "LPUSH" else KEYS)

    def time_requests(servers: Servers, words: str, requests: int) -> Sample:
        sample = benchmark(servers, words, 1, requests, clients=1, latency=True)
        return {metric: sample[metric] for metric in ("p50, µs", "p99, µs")}

    for fsync, load, compare in comparisons(options, options.size(KEYS, KEYS), *LOADS):
        for depth in (1, 16):
            if not options.match.search(name := f"{load} -P {depth}, `{fsync}`"):
                continue
            port, seconds = compare.group[0].port, options.duration(2, 0.3)
            term = int(linear_group(port)["term"])
            senders = (partial(send, servers, load, depth) for servers in compare.group)
            requests = min(size_round(sender, CLIENTS * depth, seconds) for sender in senders)
            for row in compare.row(name, send, load, depth, requests):
                if elections := int(linear_group(port)["term"]) - term:
                    row.note = f" (elections: {elections})"
                yield row
    for fsync, load, compare in comparisons(options, 1, "GET", "SET"):
        words = LOADS[load].replace("__rand_int__", f"{0:012}")
        warm_up = partial(benchmark, compare.group[0], words, 1, clients=1)
        requests = size_round(warm_up, 10, options.duration(1, 0.25))
        yield from compare.row(f"{load}, one client, `{fsync}`", time_requests, words, requests)
