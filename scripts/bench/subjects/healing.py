"""How soon a failed node is detected, and what its repair costs the clients."""

import contextlib
import os
import random
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from bench.client import Client, Reply, await_text, call, send_all
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.servers import Servers, lineup, running
from jobs.leadership import until

SECONDS_MAX = 300
# How the missed writes arrive: the number of nodes, those that are away, and further flags.
REPAIRS = {
    "stream": (3, [2], ""),
    "exchange": (3, [2], "--stream-backlog-size 8mb"),
    "hints": (5, [3, 4], "--layout spread"),
}


def members(port: int) -> list[dict[Reply, Reply]]:
    """KV.STATUS, in the order of the nodes."""
    with Client(port) as client:
        rows = client.call("KV.STATUS") or []
    return [dict(zip(row[::2], row[1::2], strict=True)) for row in rows if isinstance(row, list)]


def is_trusted(member: dict[Reply, Reply]) -> bool:
    return member[b"state"] == b"up" and member[b"gossip"] not in (b"suspect", b"confirmed")


def await_healed(servers: Servers) -> None:
    def is_healed() -> bool:
        everyone = (member for port in servers.ports for member in members(port))
        return all(is_trusted(member) and member[b"hints"] == b"0" for member in everyone)

    until("all nodes are up, and have no hints", is_healed, SECONDS_MAX)


@contextlib.contextmanager
def saturated(program: str, port: int) -> Iterator[None]:
    command = [program, "-p", str(port)]
    command += ["-P", "64", "-c", "10", "-t", "set,get", "-r", "100000", "-d", "64", "-l", "-q"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as load:
        try:
            yield
        finally:
            load.kill()


def time_detection(servers: Servers, program: str, number: signal.Signals) -> Sample:
    *others, _ = servers.ports
    victim = servers.processes[-1]
    await_healed(servers)

    def seconds_until(is_seen: Callable[[dict[Reply, Reply]], bool]) -> float:
        until("all have noticed", lambda: all(is_seen(members(port)[-1]) for port in others))
        return time.monotonic() - began

    with saturated(program, servers.port):
        # The fault must not be in step with the heartbeats.
        time.sleep(random.uniform(1, 2))
        began = time.monotonic()
        victim.send_signal(number)
        sample = {
            "suspected by all, s": seconds_until(lambda member: not is_trusted(member)),
            "routed around by all, s": seconds_until(lambda member: member[b"state"] != b"up"),
        }
    if number == signal.SIGKILL:
        victim.wait()
        servers.spawn(len(others))
    else:
        victim.send_signal(signal.SIGCONT)
    return sample


def count_suspicions(servers: Servers, program: str, seconds: float) -> Sample:
    await_healed(servers)
    end, count = time.monotonic() + seconds, 0
    with saturated(program, servers.port):
        while time.monotonic() < end:
            count += not all(is_trusted(one) for port in servers.ports for one in members(port))
            time.sleep(0.1)
    return {"polls with a false suspicion": count}


def detection(options: Options) -> Rows:
    """Time until four busy nodes notice that the fifth is killed or frozen."""
    program = options.programs["redis-benchmark"]
    # The fifth must not coordinate: redis-benchmark ends at its first error.
    with running(lineup(options, flags="--layout together", nodes=5)) as group:
        for number in (signal.SIGKILL, signal.SIGSTOP):
            yield from Comparison(options, group).row(number.name, time_detection, program, number)
        seconds = options.seconds or options.duration(120, 10)
        yield from Comparison(options, group, 1).row("no fault", count_suspicions, program, seconds)


def p99_ms(port: int, meanwhile: Callable[[], object]) -> float:
    """Of a client that reads and writes in turn, with a pause of a millisecond."""
    times: list[float] = []
    with ThreadPoolExecutor() as pool, Client(port) as client:
        work = pool.submit(meanwhile)
        while not work.done() or len(times) < 2:
            key, began = random.randrange(10_000), time.monotonic()
            client.call(*(("GET", key) if len(times) % 2 else ("SET", key, "x" * 64)))
            times.append(time.monotonic() - began)
            time.sleep(0.001)
        work.result()
    return statistics.quantiles(times, n=100, method="inclusive")[-1] * 1_000


def time_repair(servers: Servers, away: Sequence[int], keys: int, quiet_seconds: float) -> Sample:
    with servers:
        await_healed(servers)
        quiet = p99_ms(servers.port, lambda: time.sleep(quiet_seconds))
        for node in away:
            servers.processes[node].kill()
            servers.processes[node].wait()
        probes = [word for number in range(1_000) for word in (number, 1)]
        until("writes resume", lambda: call(servers.port, "MSET", *probes) == "OK")
        send_all(servers.port, (("SET", f"missed:{nth}", os.urandom(200)) for nth in range(keys)))
        for node in away:
            servers.spawn(node)
            await_text(servers.ports[node], "PONG", "PING")
        began = time.monotonic()
        during = p99_ms(servers.port, lambda: await_healed(servers))
        seconds = time.monotonic() - began
    return {"healed in, s": seconds, "p99 before, ms": quiet, "p99 meanwhile, ms": during}


def pressure(options: Options) -> Rows:
    """A client's latency while a node that has missed 200,000 writes catches up."""
    keys, seconds = options.size(200_000, 60_000), options.duration(15, 2)
    for name, (nodes, away, flags) in REPAIRS.items():
        group = lineup(options, flags=flags, nodes=nodes)
        yield from Comparison(options, group).row(name, time_repair, away, keys, seconds)
