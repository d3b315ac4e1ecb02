"""What a search index costs: writes, queries, memory and a rebuild."""

import random
import struct
import time
from collections.abc import Iterable, Iterator

from bench.client import Command, call, read_info, send_all
from bench.measure import Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.servers import MIB, Servers, kvorum
from jobs.leadership import until

CPU, DIMENSIONS = "CPU µs", 384
CREATE = "FT.CREATE docs PREFIX 1 doc: SCHEMA user TAG kind TAG time NUMERIC SORTABLE"
CREATE_VECTORS = (
    "FT.CREATE vectors PREFIX 1 vector: SCHEMA v VECTOR FLAT 6 "
    f"TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2"
)


def documents(count: int) -> Iterator[Command]:
    """Each user has a hundred of them."""
    for nth in range(count):
        yield ["HSET", f"doc:{nth}", "user", f"u{nth // 100}", "kind", f"k{nth % 7}", "time", nth]


def sorted_hits(users: int, count: int) -> Iterator[Command]:
    rng = random.Random(1)
    for _ in range(count):
        query = f"@user:{{u{rng.randrange(users)}}}"
        yield ["FT.SEARCH", "docs", query, "SORTBY", "time", "DESC", "LIMIT", 0, 10]


def vectors(count: int, seed: int) -> Iterator[bytes]:
    rng = random.Random(seed)
    for _ in range(count):
        yield struct.pack(f"{DIMENSIONS}f", *(rng.gauss(0, 1) for _ in range(DIMENSIONS)))


def neighbours(count: int) -> Iterator[Command]:
    for vector in vectors(count, seed=0):
        query = ["FT.SEARCH", "vectors", "*=>[KNN 10 @v $v]", "PARAMS", "2", "v"]
        yield [*query, vector, "NOCONTENT", "DIALECT", 2]


def cost(node: Servers, commands: Iterable[Command], depth: int) -> Sample:
    """The CPU time of each command, with the indexing that follows it."""
    prepared, before = list(commands), node.settle(0.1)
    count = send_all(node.port, prepared, depth)
    return {CPU: (node.settle(0.1) - before) / count * 1e6}


def index_bytes(node: Servers) -> int:
    return read_info(node.port, "search_used_memory_indexes", "modules")


def run(options: Options) -> Rows:
    """Writes with an index, queries, a rebuild, and the memory that expired documents leave."""
    count = options.size(1_000_000, 100_000)

    def phases(node: Servers) -> Phases:
        with node:
            yield "HSET of two tags and a number, no index", cost(node, documents(count), 100)
            began = time.monotonic()
            call(node.port, *CREATE.split())
            call(node.port, "FT.SEARCH", "docs", "*", "LIMIT", 0, 0)
            built = {"seconds": time.monotonic() - began, "index, MiB": index_bytes(node) / MIB}
            yield "ten sorted hits of a tag", cost(node, sorted_hits(count // 100, 10_000), 1)
            send_all(node.port, (["PEXPIRE", f"doc:{nth}", 1_000] for nth in range(count)))
            until("all have expired", lambda: call(node.port, "DBSIZE") == "0", 600)
            node.await_idle()
            left = {"index, MiB": index_bytes(node) / MIB}
            yield "the same HSET with the index", cost(node, documents(count), 100)
        for size in (count // 100, count // 10):
            with node:
                call(node.port, *CREATE_VECTORS.split())
                numbered = enumerate(vectors(size, seed=1))
                send_all(node.port, (["HSET", f"vector:{nth}", "v", it] for nth, it in numbered))
                name = f"KNN of {size:,} vectors of {DIMENSIONS} floats"
                yield name, cost(node, neighbours(200), 1)
        yield f"building the index of {count:,} such hashes", built
        yield "that index after they have expired", left

    return take_turns([kvorum(options, "Kvorum")], phases, min(options.rounds, 3))
