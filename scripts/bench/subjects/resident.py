"""Resident memory under `maxmemory`, while the sizes and types of the values change."""

import itertools
import random
import time
from collections.abc import Callable, Iterator

from bench.client import Client, Command, ReplyError, await_text
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.servers import MIB, Redis, Servers, lineup, peer
from chaos.resp import encode

PEAK = "peak resident MiB"
SIZES = [250, 600, 1_500, 4_000, 10_000]
NOISE = random.Random(1).randbytes(MIB)
DEFRAG = "--activedefrag yes --active-defrag-ignore-bytes 10mb"
SETUPS = {"one node": (1, ""), "three": (3, ""), "three, linear": (3, "--level linear")}

# The commands of one cycle, given `maxmemory` in bytes.
Load = Callable[[int], Iterator[Command]]


def noise(size: int) -> bytes:
    start = int(random.random() * (MIB - size))
    return NOISE[start : start + size]


def strings(limit: int, sizes: list[int]) -> Iterator[Command]:
    """Each size fills the memory. Reads keep some older keys, and with them their pages."""
    keys = limit // 200
    for size in sizes:
        for number in range(limit * 5 // 4 // size):
            yield ("SET", int(random.random() * keys), noise(size))
            if number % 4 == 0:
                yield ("STRLEN", random.randrange(keys // 50))


def mixed(limit: int) -> Iterator[Command]:
    for size in SIZES:
        for _ in range(limit // size // 5):
            key, value = random.randrange(limit // 2_000), noise(random.randint(size // 2, size))
            yield ("SET", key, value, "EX", random.randint(5, 120))
            yield ("HSET", f"h{key}", random.randrange(8), value)
            yield ("SADD", f"s{key}", value)
            yield ("RPUSH", f"l{key}", value)
            yield ("ZADD", f"z{key}", key, value)
            yield from (("EXPIRE", f"{kind}{key}", random.randint(5, 120), "NX") for kind in "hslz")


def trimmed(limit: int) -> Iterator[Command]:
    """Collections grow together, and then lose most of their elements."""
    for size in (100, 400, 1_600):
        for _ in range(limit // size // 24):
            key, values = random.randrange(100), [noise(size) for _ in range(8)]
            yield ("RPUSH", f"l{key}", *values)
            yield ("SADD", f"s{key}", *values)
            yield ("XADD", f"x{key}", "*", *values)
        length = limit // size // 300
        for key in range(90):
            yield ("LTRIM", f"l{key}", -length // 10, -1)
            yield ("SPOP", f"s{key}", length * 9 // 10)
            yield ("XTRIM", f"x{key}", "MAXLEN", length // 80)


LOADS: dict[str, Load] = {
    "values grow": lambda limit: strings(limit, SIZES),
    "values shrink": lambda limit: strings(limit, SIZES[::-1]),
    "types with TTLs": mixed,
    "trimmed collections": trimmed,
}


def send(servers: Servers, client: Client, batch: list[Command]) -> None:
    """Valkey may reject a write while it frees a large victim. Kvorum must take all."""
    client.socket.sendall(b"".join(map(encode, batch)))
    for _ in batch:
        try:
            client.read()
        except ReplyError as error:
            if not (isinstance(servers, Redis) and str(error).startswith("OOM")):
                raise


def run(options: Options) -> Rows:
    """The peak of resident memory under `maxmemory 256mb`, beside Valkey with activedefrag."""
    limit = options.size(256 * MIB, 64 * MIB)

    def measure(servers: Servers, load: Load) -> Sample:
        with servers, Client(servers.port) as client:
            await_text(servers.port, "OK", "SET", "ready", "1")
            end = time.monotonic() + (options.seconds or options.duration(600, 10))
            while time.monotonic() < end:
                commands = load(limit)
                while batch := list(itertools.islice(commands, 100)):
                    send(servers, client, batch)
            return {PEAK: servers.resident_bytes(peak=True) / MIB}

    spilling = f"--maxmemory {limit}"
    evicting = f"{spilling} --maxmemory-policy allkeys-lru"
    for (setup, (nodes, level)), (name, load) in itertools.product(SETUPS.items(), LOADS.items()):
        valkey = peer(options, "valkey", f"{evicting} {DEFRAG}", nodes)
        for mode, flags, peers in (("eviction", evicting, [valkey]), ("spilling", spilling, [])):
            group = lineup(options, *peers, flags=f"{flags} {level}", nodes=nodes)
            yield from Comparison(options, group, 1).row(f"{setup}, {mode}: {name}", measure, load)
