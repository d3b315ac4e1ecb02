"""Loading data from files in the page cache: a restart, and an import."""

import re
import shlex
import time
from signal import SIGKILL, SIGTERM, Signals

from bench.client import await_text, call, send_all
from bench.generators import run, storage_load
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.servers import (
    AOF_WITHOUT_REWRITE,
    MIB,
    Servers,
    disk_bytes,
    lineup,
    memory_bytes,
    peer,
    running,
)


def check_key_count(servers: Servers, keys: int) -> None:
    if (count := int(call(servers.port, "DBSIZE"))) != keys:
        raise RuntimeError(f"{servers.name} has {count:,} of {keys:,} keys")


def restart(options: Options) -> Rows:
    """Time from a restart until the last key is served, beside Redis with AOF."""
    keys = options.size(5_000_000)
    fill = f"fill --keys {keys} --size 64 --clients 4 --pipeline 64"

    def measure(servers: Servers, number: Signals) -> Sample:
        size, began = disk_bytes(servers.dir), time.monotonic()
        servers.spawn(0)
        servers.await_ready()
        send_all(servers.port, [["GET", f"k:{keys - 1:010}"]])
        sample = {"seconds": time.monotonic() - began, "CPU seconds": servers.cpu_seconds()}
        check_key_count(servers, keys)
        servers.end(number)
        return sample | {"disk, MiB": size / MIB}

    redis = peer(options, "redis", AOF_WITHOUT_REWRITE)
    rewritten = peer(options, "redis", AOF_WITHOUT_REWRITE, label="rewritten")
    for name, number, group in (
        ("after SIGTERM", SIGTERM, lineup(options, redis, rewritten)),
        ("after SIGKILL", SIGKILL, lineup(options)),
        ("`maxmemory` 96 bytes a key", SIGTERM, lineup(options, flags=f"--maxmemory {keys * 96}")),
    ):
        if not options.match.search(name):
            continue
        with running(group):
            for servers in group:
                storage_load(servers, options, fill)
                if servers is rewritten:
                    call(servers.port, "BGREWRITEAOF")
                    for text in ("aof_rewrites:1", "aof_rewrite_in_progress:0"):
                        await_text(servers.port, text, "INFO", "persistence", seconds=600)
                servers.end(number)
            yield from Comparison(options, group).row(name, measure, number)


def import_rdb(options: Options) -> Rows:
    """`kvorum import` of an RDB file, beside the time that Redis takes to load it."""
    redis = peer(options, "redis", "--enable-debug-command local")

    def measure(servers: Servers, keys: int) -> Sample:
        if servers is redis:
            redis.spawn(0)
            redis.await_ready()
            redis.end(SIGTERM)
            return {"seconds": float(re.findall(r"from disk: ([\d.]+)", redis.read_log(0))[0])}
        with servers:
            arguments = f"import {shlex.quote(f'{redis.dir}/0.rdb')} --port {servers.port}"
            peaks, began = [0], time.monotonic()
            ticker = 0.02, lambda pid: peaks.append(memory_bytes(pid, "VmHWM"))
            run(servers, servers.program, arguments, ticker)
            seconds = time.monotonic() - began
            check_key_count(servers, keys)
        return {"seconds": seconds, "the importer's memory, MiB": max(peaks) / MIB}

    for keys in map(options.size, (1_000_000, 10_000_000)):
        if options.match.search(name := f"{keys:,} keys"):
            with redis:
                send_all(redis.port, [["DEBUG", "POPULATE", keys, "key", 64], ["SAVE"]])
                redis.end(SIGTERM)
                yield from Comparison(options, lineup(options, redis)).row(name, measure, keys)
