"""The built-in tests of redis-benchmark, with its default values of 3 bytes."""

from bench.client import call
from bench.generators import benchmark
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.servers import AOF, Servers, lineup, peer, running

COLLECTION_TESTS = "lpush rpush lpop rpop sadd hset spop zadd zpopmin lrange_100 lrange_300 mset"
FILLED_BY = {"lpop": "lpush", "rpop": "rpush", "spop": "sadd", "zpopmin": "zadd"}


def run_test(servers: Servers, test: str, depth: int, requests: int) -> Sample:
    if test in FILLED_BY:
        call(servers.port, "FLUSHALL")
        # With so many names, nearly all elements are distinct.
        benchmark(servers, f"-t {FILLED_BY[test]}", 64, requests, keys=10**8)
        servers.await_idle()
    return benchmark(servers, f"-t {test}", depth, requests)


def collections(options: Options) -> Rows:
    """Commands on lists, sets, hashes and sorted sets, beside Redis."""
    peers = peer(options, "redis", AOF, label="AOF"), peer(options, "redis")
    with running(lineup(options, *peers)) as group:
        compare = Comparison(options, group)
        for test in COLLECTION_TESTS.split():
            for servers in group:
                call(servers.port, "FLUSHALL")
            requests = options.size(100_000 if test.startswith("lrange") else 400_000)
            yield from compare.row(f"{test.upper()} -P 16", run_test, test, 16, requests)


def run_tests(compare: Comparison, label: str, tests: str, *depths: int) -> Rows:
    with running(compare.group) as group:
        for test in tests.split():
            for depth in depths:
                count = {1: 100_000, 16: 600_000, 64: 1_200_000}[depth] // min(group[0].nodes, 2)
                count = compare.options.size(100_000 if test in ("mset", "lrange_100") else count)
                name = f"{test.upper()} -P {depth}, {label}"
                yield from compare.row(name, run_test, test, depth, count)


def builds(options: Options) -> Rows:
    """Basic commands on one node and on three: a short regression check with --old."""
    single = Comparison(options, lineup(options))
    yield from run_tests(single, "one node", "set get", 1, 16, 64)
    yield from run_tests(single, "one node", "incr lpush lpop sadd hset zadd mset lrange_100", 16)
    for reads in (1, 2):
        cluster = Comparison(options, lineup(options, flags=f"--r {reads}", nodes=3))
        yield from run_tests(cluster, f"three nodes, R={reads} W=2", "set get", 1, 16)
