"""Values of 1 KiB, with `maxmemory` at a tenth of their size."""

import contextlib
import os
from pathlib import Path

from bench.client import call, read_info
from bench.generators import storage_load
from bench.measure import PER_CPU, PER_SECOND, Comparison, Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.servers import MIB, Servers, kvorum, lineup, peer, running


def drop_page_cache(directory: Path) -> None:
    for path in filter(Path.is_file, directory.rglob("*")):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            # Dirty pages would stay.
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def run_texture(options: Options, texture: str, label: str) -> Rows:
    keys = options.size(2_000_000)
    limit, data = keys * 1_024 // 10, f"--keys {keys} --size 1024 --texture {texture}"

    def read(servers: Servers, arguments: str) -> Sample:
        return storage_load(servers, options, f"read {data} {arguments}")

    def measure_rate(servers: Servers, arguments: str) -> Sample:
        sample = read(servers, f"{arguments} --clients 50")
        return {metric: sample[metric] for metric in (PER_CPU, PER_SECOND)}

    def measure_latency(servers: Servers) -> Phases:
        count, first, clients = options.size(200_000) // 4, keys // 4, "--clients 8 --pipeline 1"
        # Unpopular keys, each read once.
        cold = f"{clients} --spread sweep --ranks {count} --first"
        yield f"from the page cache, {label}", read(servers, f"{cold} {first}")
        drop_page_cache(servers.dir)
        yield f"from disk, {label}", read(servers, f"{cold} {first + count}")
        hot = f"{clients} --spread uniform --ranks 100 --requests {count}"
        yield f"from memory, {label}", read(servers, hot)

    def measure_memory(servers: Servers) -> Sample:
        if servers is redis:
            try:
                storage_load(servers, options, f"fill {data}")
            except RuntimeError as error:
                if "OOM" not in str(error):
                    raise
        else:
            read(servers, "--spread sweep --pipeline 16")
        return {
            "peak resident, MiB": servers.resident_bytes(peak=True) / MIB,
            "resident, MiB": servers.settled_resident_bytes() / MIB,
            "used, MiB": read_info(servers.port, "used_memory") / MIB,
            "keys held": int(call(servers.port, "DBSIZE")),
        }

    flags = f"--maxmemory {limit}"
    group = lineup(options, kvorum(options, "all in memory"), flags=flags)
    with running(group), peer(options, "redis", flags) as redis:
        for servers in group:
            storage_load(servers, options, f"fill {data} --clients 4 --pipeline 32")
        # Few enough to fit beside the cold keys' stubs.
        popular = f"uniform --ranks {max(keys // 500, 100)}"
        for title, spread in (("popular keys", popular), ("Zipf 0.99", "zipf")):
            for depth, count in ((1, 250_000), (16, 1_000_000)):
                arguments = f"--spread {spread} --requests {options.size(count)} --pipeline {depth}"
                for servers in group:
                    measure_rate(servers, arguments)  # Warm-up.
                name = f"GET -P {depth}, {title}, {label}"
                yield from Comparison(options, group).row(name, measure_rate, arguments)
        yield from take_turns(group[:-1], measure_latency, 1)
        name = f"`maxmemory` {limit / MIB:.0f} MiB, {label}"
        yield from Comparison(options, [*group, redis], rounds=1).row(name, measure_memory)


def run(options: Options) -> Rows:
    """Reads of ten times more data than memory."""
    yield from run_texture(options, "noise", "incompressible")
    yield from run_texture(options, "half", "half compressible")
