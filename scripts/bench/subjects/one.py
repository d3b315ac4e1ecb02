"""Single commands on one node."""

from bench.client import call, try_call
from bench.generators import DATA, GET, SET, benchmark, run_counted
from bench.measure import PER_CPU, PER_SECOND, Comparison, Rows, Sample
from bench.options import Options
from bench.servers import AOF, Servers, kvorum, lineup, peer, running

KEYS = 1_000_000

# What the tests of redis-benchmark send, and the requests of a round at -P 16.
COMMANDS = {
    "SET": (SET, 1_000_000),
    "GET": (GET, 1_000_000),
    "PING_INLINE": ("-t ping_inline", 1_000_000),
    "PING_MBULK": ("PING", 1_000_000),
    "INCR": ("INCR counter:__rand_int__", 1_000_000),
    "LPUSH": (f"LPUSH mylist {DATA}", 1_000_000),
    "RPUSH": (f"RPUSH mylist {DATA}", 1_000_000),
    "LPOP": ("LPOP mylist", 1_000_000),
    "RPOP": ("RPOP mylist", 1_000_000),
    "SADD": ("SADD myset element:__rand_int__", 1_000_000),
    "HSET": (f"HSET myhash element:__rand_int__ {DATA}", 1_000_000),
    "SPOP": ("SPOP myset", 500_000),
    "ZADD": ("ZADD myzset __rand_int__ element:__rand_int__", 500_000),
    "ZPOPMIN": ("ZPOPMIN myzset", 250_000),
    "LRANGE_100": ("LRANGE mylist 0 99", 100_000),
    "LRANGE_300": ("LRANGE mylist 0 299", 40_000),
    "LRANGE_500": ("LRANGE mylist 0 499", 20_000),
    "LRANGE_600": ("LRANGE mylist 0 599", 20_000),
    "MSET": ("MSET" + f" key:__rand_int__ {DATA}" * 10, 100_000),
}
FILLED_BY = {"LPOP": "LPUSH", "RPOP": "LPUSH", "LRANGE": "LPUSH", "SPOP": "SADD", "ZPOPMIN": "ZADD"}


class BareServer(Servers):
    """benches/bare_server.rs, which replies +OK without parsing."""

    def command(self, node: int) -> list[str]:
        return [self.program, str(self.port)]

    def is_ready(self, port: int) -> bool:
        return try_call(port, "PING") == "OK"


def run_command(servers: Servers, name: str, depth: int, requests: int) -> Sample:
    filler = FILLED_BY.get(name.partition("_")[0])
    if filler or name.endswith("PUSH"):
        # The pushes of all rounds would exceed the size limit of a collection.
        call(servers.port, "DEL", "mylist", "myset", "myzset")
        if filler:
            benchmark(servers, COMMANDS[filler][0], 64, requests, keys=10**9)
        servers.await_idle()
    return benchmark(servers, COMMANDS[name][0], depth, requests, KEYS)


def commands(options: Options) -> Rows:
    """Single commands on one node, with and without pipelining."""
    peers = [peer(options, kind) for kind in options.peers]
    if "valkey" in options.peers:
        peers.append(peer(options, "valkey", AOF, label="AOF"))
    bare = BareServer("bare", options.programs["bare_server"])
    with running(lineup(options, *peers, bare)) as group:
        stores = group[:-1]
        for servers in stores:
            benchmark(servers, SET, 64, options.size(3 * KEYS), KEYS)
        for name, (_, count) in COMMANDS.items():
            if options.commands and name.lower() not in options.commands:
                continue
            suits_bare = name.startswith(("SET", "GET", "PING"))
            compare = Comparison(options, group if suits_bare else stores)
            for depth in (1, 16, 64) if name in ("SET", "GET") else (16,):
                requests = options.size({1: count // 10, 16: count, 64: 2 * count}[depth])
                yield from compare.row(f"{name} -P {depth}", run_command, name, depth, requests)


def linger(options: Options) -> Rows:
    """Unpipelined SETs with `--linger-us 100` and without."""
    requests = options.size(60_000)

    def run_steady(servers: Servers, rate: int) -> Sample:
        arguments = f"{servers.port} 64 {rate} {requests}"
        per_cpu, output = run_counted(servers, options.programs["steady_load"], arguments, requests)
        reached, p50, p99, _ = map(float, output.split())
        return {PER_CPU: per_cpu, PER_SECOND: reached, "p50, µs": p50, "p99, µs": p99}

    with running(lineup(options, kvorum(options, "off"), flags="--linger-us 100")) as group:
        compare = Comparison(options, group)
        for clients in (1, 16, 50, 200):
            name = f"closed loop, -c {clients}"
            yield from compare.row(name, benchmark, SET, 1, requests, clients=clients, latency=True)
        for rate in (20_000, 30_000, 45_000):
            yield from compare.row(f"64 clients, {rate:,} requests/s", run_steady, rate)
