"""Eviction: the hit rate of a cache, and its size under a flood of new keys."""

import itertools
import random
import statistics
import time

from bench.client import Client, await_text, call, read_info, send_all
from bench.measure import Comparison, Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.replay import KEY, VALUE, Load, Player, beside_valkey
from bench.servers import MIB, Redis, Servers, disk_bytes, lineup

BATCH = 200


def hits(options: Options) -> Rows:
    """Hit rates of LRU and LFU under a Zipf load, beside Valkey."""
    keys, value = options.size(1_000_000, 200_000), random.randbytes(200)
    weights = list(itertools.accumulate(rank**-0.99 for rank in range(1, keys + 1)))
    ranks = random.Random(1).choices(range(keys), cum_weights=weights, k=3 * keys)
    group = beside_valkey(options, flags="--maxmemory 0")
    held: dict[Servers, int] = {}

    def measure(servers: Servers, policy: str) -> Sample:
        # Valkey gets room for as many keys as Kvorum held, so that only the policies differ.
        room, rates = held[group[0]] if isinstance(servers, Redis) else keys // 10, []
        with servers, Client(servers.port) as client:
            client.call("CONFIG", "SET", "maxmemory-policy", policy)
            send_all(servers.port, (["SET", f"old:{n:08}", value] for n in range(room)), BATCH)
            client.call("CONFIG", "SET", "maxmemory", read_info(servers.port, "used_memory"))
            for first in range(0, len(ranks), BATCH):
                names = [f"key:{rank:08}" for rank in ranks[first : first + BATCH]]
                replies = client.pipeline([["GET", name] for name in names])
                found = dict(zip(names, replies, strict=True))
                misses = [name for name in found if found[name] is None]
                client.pipeline([["SET", name, value] for name in misses])
                rates.append(100 * (1 - len(misses) / len(names)))
            held[servers] = int(call(servers.port, "DBSIZE"))
        return {"hits, %": statistics.mean(rates[len(rates) // 2 :]), "keys held": held[servers]}

    for policy in ("allkeys-lru", "allkeys-lfu"):
        yield from Comparison(options, group, rounds=1).row(f"`{policy}`", measure, policy)


def eviction(options: Options) -> Rows:
    """New keys at full speed on three nodes with `maxmemory 64mb` and `allkeys-lru`."""
    period, jobs = options.duration(60, 6), [f"job:{number}" for number in range(10_000)]
    load = Load("SET", [[["SET", KEY, VALUE]]], keys=10**9)

    def flood(servers: Servers) -> Phases:
        with servers:
            player = Player(options, servers)
            await_text(servers.port, "OK", "KV.KEYSPACE", "CREATE", "job:", "POLICY", "noeviction")
            send_all(servers.port, (["SET", job, VALUE] for job in jobs))
            began, rate = time.monotonic(), 20_000.0
            for number in range(1, 11):
                # Each run is sized to end with its period, so that the load hardly pauses.
                started = time.monotonic()
                count = 1 + int(rate * max(began + number * period - started, min(period, 1)))
                player.play(load, count)
                rate = count / (time.monotonic() - started)
                yield f"period {number}", {
                    "resident, MiB": servers.resident_bytes() / MIB,
                    "disk per node, MiB": disk_bytes(servers.dir) / MIB / servers.nodes,
                    "evicted": sum(read_info(port, "evicted_keys") for port in servers.ports),
                    "keys": int(call(servers.port, "DBSIZE")),
                    "seconds": time.monotonic() - began,
                }
            left = int(call(servers.port, "EXISTS", *jobs))
            yield f"of {len(jobs):,} in a `noeviction` keyspace", {"keys left": left}

    flags = "--maxmemory 64mb --maxmemory-policy allkeys-lru"
    yield from take_turns(lineup(options, flags=flags, nodes=3), flood, 1)
