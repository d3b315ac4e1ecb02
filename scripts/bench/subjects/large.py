"""Large collections: what their commands cost, and how long other clients wait for them."""

import random
import re
import time
from collections.abc import Iterable, Iterator
from functools import partial

from bench.client import Client, Command, call, read_info, send_all
from bench.generators import probing
from bench.measure import Comparison, Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.servers import AOF, MIB, Servers, lineup, peer, running
from bench.subjects.memory import add_elements

# `#` stands for a hash tag, or for nothing.
STEPS = """COPY #a #b; RENAME #b #c; SUNIONSTORE #b #a #c; SINTERSTORE #d #a #c;
SDIFFSTORE #d #a #none; ZUNIONSTORE #z 2 #a #c; SORT #a BY nosort STORE #l; SUNION #a #c;
RESTORE #d 0 PAYLOAD REPLACE; EXPIRE #c 1000; PERSIST #c; DEL #b; UNLINK #c #d #z #l"""

ELEMENT_SIZE = 1_000
# INFO's figures of the disk tier are at most this old.
INFO_AGE_SECONDS = 1.2


def waits(options: Options) -> Rows:
    """The longest wait of another client's SET during commands on a large set, beside Redis."""
    count, pause = options.size(400_000), options.duration(0.5, 0.5)

    def run_steps(servers: Servers) -> Phases:
        with Client(servers.port) as client:
            payload = client.call("DUMP", "{w}a")
            assert isinstance(payload, bytes)
            for tag, slots in (("{w}", "one slot"), ("", "several slots")):
                for step in (step for step in STEPS.split(";") if tag or step.count("#") > 1):
                    words = step.replace("#", tag).split()
                    time.sleep(pause)
                    with probing(servers.ports, 0.001, write_other_key) as sample:
                        client.call(*(payload if word == "PAYLOAD" else word for word in words))
                        # The replicas' work after the reply counts too.
                        time.sleep(pause)
                    yield f"{words[0]}, {slots}", sample

    def write_other_key(number: int) -> list[Command]:
        return [["SET", f"other:{number % 1_000}", 1]]

    clusters = lineup(options, nodes=3)
    for servers in clusters:
        servers.name += ", three nodes"
    with running(clusters + lineup(options, peer(options, "redis", AOF))) as group:
        for servers in group:
            for head in ("SADD {w}a", "SADD a"):
                send_all(servers.port, add_elements(head, lambda n: [f"m:{n:08}"], count, 1_000))
        yield from take_turns(group, run_steps, options.rounds)


def deltas(options: Options) -> Rows:
    """Time and replicated bytes of one HSET in a small and a large hash, on three nodes."""
    requests, sizes = options.size(20_000), {"small": 10, "large": options.size(1_000_000)}

    def count_sent_bytes(servers: Servers) -> int:
        text = "".join(call(port, "INFO", "peers") for port in servers.ports)
        return sum(map(int, re.findall(r"bytes_out=(\d+)", text)))

    def update(servers: Servers, key: str, size: int) -> Sample:
        before, began = count_sent_bytes(servers), time.monotonic()
        send_all(servers.port, (["HSET", key, f"f:{n * 7 % size:08}", n] for n in range(requests)))
        return {
            "µs each": (time.monotonic() - began) / requests * 1e6,
            "bytes to each replica": (count_sent_bytes(servers) - before) / requests / 2,
        }

    with running(lineup(options, nodes=3)) as group:
        for key, size in sizes.items():
            for servers in group:
                fields = add_elements(f"HSET {key}", lambda n: [f"f:{n:08}", "v"], size)
                send_all(servers.port, fields)
                servers.settle()
            yield from Comparison(options, group).row(f"{size:,} fields", update, key, size)


def measure_phase(servers: Servers, commands: Iterable[Command]) -> Sample:
    def use_small_key_and_list(_: int) -> list[Command]:
        return [["SET", f"small:{random.randrange(999)}", "v"], ["LLEN", "list"]]

    reads = read_info(servers.port, "page_reads")
    with probing(servers.ports, 0.002, use_small_key_and_list) as other_client:
        before = servers.cpu_seconds()
        count = send_all(servers.port, commands, depth=50)
        used = servers.cpu_seconds() - before
    time.sleep(INFO_AGE_SECONDS)
    return {
        "CPU µs each": used / count * 1e6,
        "page reads each": (read_info(servers.port, "page_reads") - reads) / count,
        "peak resident, MiB": servers.resident_bytes(peak=True) / MIB,
        **other_client,
    }


def paging(options: Options) -> Rows:
    """A list and a hash that are larger than `maxmemory`."""
    noise = random.randbytes(200 * ELEMENT_SIZE)

    def make_element() -> bytes:
        start = random.randrange(len(noise) - ELEMENT_SIZE)
        return noise[start : start + ELEMENT_SIZE]

    def push_and_pop(count: int) -> Iterator[Command]:
        for number in range(count):
            yield ["RPUSH", "list", make_element()] if number % 2 else ["LPOP", "list"]

    def rewrite(port: int) -> Iterator[Command]:
        call(port, "BGREWRITEAOF")
        deadline = time.monotonic() + 600
        while time.monotonic() < deadline:
            yield from push_and_pop(500)
            if not read_info(port, "aof_rewrite_in_progress"):
                return
        raise TimeoutError("BGREWRITEAOF did not end within ten minutes")

    def run_phases(count: int, limit: str, servers: Servers) -> Phases:
        with servers:
            reads = range(options.size(20_000))
            phases: dict[str, Iterable[Command]] = {
                "RPUSH": (["RPUSH", "list", make_element()] for _ in range(count)),
                "HSET": (["HSET", "hash", n, make_element()] for n in range(count)),
                "RPUSH and LPOP": push_and_pop(options.size(200_000, 200_000)),
                "HGET": (["HGET", "hash", random.randrange(count)] for _ in reads),
                "RPUSH and LPOP during BGREWRITEAOF": rewrite(servers.port),
            }
            for name, commands in phases.items():
                yield f"{name}, {count:,} elements, `{limit}`", measure_phase(servers, commands)

    most = options.size(1_000_000, 200_000)
    for count, is_limited in ((most, True), (most // 10, True), (most, False)):
        limit = f"maxmemory {max(count // 10_000, 10)}mb" if is_limited else "maxmemory 0"
        group = lineup(options, flags=f"--{limit}")
        yield from take_turns(group, partial(run_phases, count, limit), 1)
