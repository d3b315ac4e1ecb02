"""Memory per key, per element and per stream entry, on one node."""

import random
import time
from collections.abc import Callable, Iterator
from functools import partial

from bench.client import Command, call, read_info, send_all
from bench.measure import Comparison, Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.replay import Load, Operation, Player, beside_valkey
from bench.servers import AOF, MIB, Servers, lineup, peer, running

USED = "`used_memory`, bytes each"
CITIES = ("Lisbon", "Tallinn", "Porto", "Ghent", "Turku", "Graz", "Split", "Bilbao")
# Kvorum compresses the old entries of a stream within this time.
COMPRESSION_DELAY_SECONDS = 6


def make_json(rng: random.Random, number: int) -> bytes:
    items = ",".join(
        f'{{"sku":"A-{rng.randrange(10**7):07}","title":"Item number {rng.randrange(1000)}",'
        f'"quantity":{rng.randrange(1, 9)},"price":{rng.randrange(100, 99999) / 100}}}'
        for _ in range(10)
    )
    text = (
        f'{{"id":{number},"name":"Customer {number}","email":"customer{number}@example.org","city":'
        f'"{rng.choice(CITIES)}","score":{rng.random():.6f},"active":true,"items":[{items}]}}'
    )
    return text.encode().ljust(1024)[:1024]


def fill_strings(servers: Servers, keys: int, is_json: bool = False) -> None:
    rng = random.Random(17)
    values = (make_json(rng, n) if is_json else rng.randbytes(64) for n in range(keys))
    send_all(servers.port, (["SET", f"key:{n:012}", value] for n, value in enumerate(values)))


def add_elements(
    head: str, element: Callable[[int], Command], count: int, per_command: int = 100
) -> Iterator[Command]:
    for first in range(0, count, per_command):
        numbers = range(first, min(first + per_command, count))
        yield [*head.split(), *(word for number in numbers for word in element(number))]


def measure_growth(servers: Servers, count: int, fill: Callable[[], object]) -> Sample:
    resident, used = servers.settled_resident_bytes(), read_info(servers.port, "used_memory")
    fill()
    return {
        "resident bytes each": (servers.settled_resident_bytes() - resident) / count,
        USED: (read_info(servers.port, "used_memory") - used) / count,
    }


def strings(options: Options) -> Rows:
    """Memory per string key, beside Redis."""
    keys = options.size(1_000_000)

    def measure(servers: Servers, is_json: bool) -> Sample:
        with servers:
            return measure_growth(servers, keys, lambda: fill_strings(servers, keys, is_json))

    compare = Comparison(options, lineup(options, peer(options, "redis")), rounds=1)
    yield from compare.row("strings of 64 random bytes", measure, is_json=False)
    yield from compare.row("strings of 1 KiB of JSON", measure, is_json=True)


def elements(options: Options) -> Rows:
    """Memory per element of hashes, sets, sorted sets and lists, beside Redis."""
    count = options.size(1_000_000)

    def add_small_hashes(fields: int) -> Iterator[Command]:
        for key in range(fields // 10):
            words = (word for n in range(10) for word in (f"field{n}", f"value{key:06}{n}"))
            yield ["HSET", f"user:{key:08}", *words]

    def measure(servers: Servers, name: str) -> Sample:
        return measure_growth(servers, count, lambda: send_all(servers.port, fills[name](count)))

    fills: dict[str, Callable[[int], Iterator[Command]]] = {
        "one hash": partial(add_elements, "HSET h", lambda n: [f"f:{n:08}", f"v:{n:08}"]),
        "one set": partial(add_elements, "SADD s", lambda n: [f"m:{n:08}"]),
        "one sorted set": partial(
            add_elements, "ZADD z", lambda n: [n * 7919 % count, f"m:{n:08}"]
        ),
        "one list": partial(add_elements, "RPUSH l", lambda n: [f"v:{n:08}"]),
        "hashes of 10 fields": add_small_hashes,
    }
    for name in fills:
        # New servers, because the pages that an earlier collection has freed would hide growth.
        with running(lineup(options, peer(options, "redis", AOF))) as group:
            yield from Comparison(options, group, rounds=1).row(name, measure, name)


def stream(options: Options) -> Rows:
    """A long stream beside Valkey, and within a tenth of Valkey's memory."""
    count, rng = options.size(10_000_000), random.Random(1)

    def make_entry() -> Operation:
        sensor, celsius = rng.randrange(10_000), f"{rng.uniform(-10, 40):.1f}"
        state = rng.choice(["running", "idle", "stopped"])
        return [["XADD", "stream", "*", "sensor", sensor, "temperature", celsius, "state", state]]

    def measure(limit: int, servers: Servers) -> Phases:
        with servers:
            call(servers.port, "CONFIG", "SET", "maxmemory", limit)
            player, first_ms = Player(options, servers), int(time.time() * 1_000)
            add_seconds = player.play(add, count)
            starts = range(first_ms, max(int(time.time() * 1_000) - 100, first_ms + 1), 3)
            read = Load("XRANGE", [[["XRANGE", "stream", ms, "+", "COUNT", 10]] for ms in starts])
            time.sleep(COMPRESSION_DELAY_SECONDS)
            yield f"{count:,} entries" + (f", `maxmemory {limit >> 20}mb`" if limit else ""), {
                "used, MiB": read_info(servers.port, "used_memory") / MIB,
                "resident, MiB": servers.resident_bytes() / MIB,
                "XADD, CPU µs": add_seconds / count * 1e6,
                "XRANGE of 10, CPU µs": player.play(read, len(starts)) / len(starts) * 1e6,
            }

    add = Load("XADD", [make_entry() for _ in range(min(count, 100_000))])
    *builds, valkey = group = beside_valkey(options, flags="--maxmemory 0")
    yield (row := next(take_turns(group, partial(measure, 0), 1)))
    limit = int(row.figures["used, MiB"][valkey.name][0] * MIB) // 10
    yield from take_turns(builds, partial(measure, max(limit, 2 * MIB)), 1)
