"""The longest hold of a serving thread: the CPU time that it uses while a PING waits."""

import contextlib
import functools
import multiprocessing
import os
import select
import signal
import subprocess
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from bench.client import Client, await_text, call, read_info
from bench.measure import Phases, Rows, take_turns
from bench.options import Options
from bench.servers import Servers, find_free_port, lineup
from chaos.resp import encode
from jobs.leadership import until

BATCH, PHASE_SECONDS_MAX = 200, 1_800
FLAGS = "--threads 1 --layout spread --maxmemory 16gb --maxmemory-policy allkeys-lru"


@functools.cache
def open_schedstat(pid: int, tid: str) -> int | None:
    """Only for a thread of the runtime. It stays open, or the probes would take most of a core."""
    task = Path(f"/proc/{pid}/task/{tid}")
    is_runtime = (task / "comm").read_text() == "kvorum\n"
    return os.open(task / "schedstat", os.O_RDONLY) if is_runtime else None


def thread_times_ms(pid: int) -> dict[str, float]:
    """The CPU time of each thread of the runtime. The kernel updates it every 1 to 4 ms."""
    times = {}
    for tid in os.listdir(f"/proc/{pid}/task"):
        try:
            if file := open_schedstat(pid, tid):
                times[tid] = int(os.pread(file, 64, 0).split()[0]) / 1e6
        except (FileNotFoundError, ProcessLookupError):
            continue
    return times


def probe(pid: int, port: int, parent: Connection) -> None:
    """Counts only from a millisecond after the request until before its reply."""
    longest = 0.0
    # A probe that waits for a core would miss a part of a hold.
    with contextlib.suppress(PermissionError):
        os.nice(-20)
    with Client(port) as client:

        def is_answered(seconds: float) -> bool:
            return bool(select.select([client.socket], [], [], seconds)[0])

        while not parent.poll(0.002):
            client.socket.sendall(b"PING\r\n")
            first = None
            while not is_answered(0.001):
                times = thread_times_ms(pid)
                first = first or times
                if not is_answered(0):
                    longest = max([longest, *(ms - first.get(tid, 0) for tid, ms in times.items())])
            client.read()
    parent.send(longest)


def longest_hold_ms(servers: Servers, work: Callable[[], object]) -> float:
    probes = []
    for process, port in zip(servers.processes, servers.ports, strict=True):
        ours, theirs = multiprocessing.Pipe()
        multiprocessing.Process(target=probe, args=(process.pid, port, theirs), daemon=True).start()
        theirs.close()
        probes.append(ours)
    work()
    servers.check_running()
    for pipe in probes:
        pipe.send("stop")
    return max(float(pipe.recv()) for pipe in probes)


class Scenario:
    """The phases on one cluster. Each leaves the keys that the next one needs."""

    def __init__(self, servers: Servers, keys: int, prefix: str) -> None:
        self.servers, self.keys, self.prefix = servers, keys, prefix

    def for_each_key(self, command: str, argument: str | int, step: int = 1) -> None:
        names = (f"{self.prefix}######:{number:03}" for number in range(BATCH))
        batch = b"".join(encode((command, name, argument)) for name in names)
        with Client(self.servers.port) as client:
            for number in range(0, self.keys // BATCH, step):
                client.socket.sendall(batch.replace(b"######", b"%06d" % number))
                for _ in range(BATCH):
                    client.read()

    def await_at_most(self, field: str, most: int) -> None:
        def is_reached() -> bool:
            return all(read_info(port, field) <= most for port in self.servers.ports)

        until(f"{field} is at most {most}", is_reached, PHASE_SECONDS_MAX)

    def run_tool(self, *words: str) -> None:
        command = [self.servers.program, *words, "--port", str(self.servers.port)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PHASE_SECONDS_MAX)
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)} failed: {done.stdout}{done.stderr}")

    def grow(self) -> None:
        began = time.monotonic()
        self.for_each_key("SET", "value")
        self.pass_seconds = time.monotonic() - began

    def compact(self) -> None:
        for port in self.servers.ports:
            call(port, "BGREWRITEAOF")
        self.await_at_most("aof_rewrite_in_progress", 0)

    def let_replica_miss_writes(self) -> None:
        """The others restart too, so that only anti-entropy can deliver the writes."""
        self.servers.processes[2].kill()
        self.servers.processes[2].wait()
        until("a write succeeds", lambda: call(self.servers.port, "SET", "ready", 1) == "OK", 60)
        self.for_each_key("SET", "other", step=10)
        self.servers.end(signal.SIGTERM)
        for node in range(self.servers.nodes):
            self.servers.spawn(node)
        for port in self.servers.ports:
            await_text(port, "PONG", "PING", seconds=PHASE_SECONDS_MAX)

    def await_all_up(self) -> None:
        for port in self.servers.ports:
            await_text(port, "READY", "KV.READY", seconds=PHASE_SECONDS_MAX)
        until("all nodes are up", lambda: "fail" not in call(self.servers.port, "CLUSTER", "NODES"))

    def repair(self) -> None:
        self.await_all_up()
        self.run_tool("repair")

    def start_fourth_node(self) -> None:
        servers, port = self.servers, find_free_port()
        servers.ports.append(port)
        servers.peer_ports.append(find_free_port())
        servers.spawn(servers.nodes)
        await_text(port, "PONG", "PING")

    def evict(self) -> None:
        before = min(read_info(port, "used_memory") for port in self.servers.ports)
        for port in self.servers.ports:
            call(port, "CONFIG", "SET", "maxmemory", before * 9 // 10)
        self.await_at_most("used_memory", before * 9 // 10)
        for port in self.servers.ports:
            call(port, "CONFIG", "SET", "maxmemory", "16gb")

    def expire(self) -> None:
        self.for_each_key("EXPIREAT", round(time.time() + self.pass_seconds) + 2, step=2)
        self.await_at_most("hot_keys", self.keys // 2)

    def flush(self) -> None:
        call(self.servers.port, "FLUSHALL")
        self.servers.await_idle()

    def phases(self) -> Phases:
        def measure(name: str, work: Callable[[], object]) -> tuple[str, dict[str, float]]:
            where = "one slot" if self.prefix else "all slots"
            hold_ms = longest_hold_ms(self.servers, work)
            return f"{self.keys:,} keys in {where}: {name}", {"longest hold, ms of CPU": hold_ms}

        with self.servers:
            self.await_all_up()
            yield measure("growth", self.grow)
            yield measure("compaction", self.compact)
            yield measure("backup", lambda: self.run_tool("backup", str(self.servers.dir)))
            self.let_replica_miss_writes()
            yield measure("repair", self.repair)
            yield measure("eviction", self.evict)
            yield measure("expiry", self.expire)
            self.start_fourth_node()
            yield measure("join", lambda: self.run_tool("cluster", "status", "--watch"))
            yield measure("flush", self.flush)


def run(options: Options) -> Rows:
    """The longest hold of a serving thread on three nodes, with one and ten million keys."""

    def phases(servers: Servers) -> Phases:
        for prefix in ("", "{app}"):
            for keys in (1_000_000,) if options.quick else (1_000_000, 10_000_000):
                yield from Scenario(servers, options.size(keys, keys), prefix).phases()

    yield from take_turns(lineup(options, flags=FLAGS, nodes=3), phases, 1)
