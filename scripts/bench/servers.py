"""The launcher: starts servers on free loopback ports, and reads what they consume."""

import contextlib
import functools
import itertools
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from bench.client import try_call
from bench.options import Options
from jobs.leadership import await_leader, await_stable

MIB = 1 << 20
START_SECONDS_MAX = 600
AOF = "--appendonly yes"
AOF_WITHOUT_REWRITE = f"{AOF} --auto-aof-rewrite-percentage 0"

# Below the ephemeral range, so that no client takes a port between its probe and its use.
PORTS = itertools.cycle(random.sample(range(11_000, 31_000), 20_000))
RUNNING: set["Servers"] = set()


def find_free_port() -> int:
    for port in itertools.islice(PORTS, 1_000):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("found no free port")


def disk_bytes(directory: Path) -> int:
    """Counts blocks, as du does, so preallocated space is included."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_blocks * 512
    return total


def memory_bytes(pid: int, name: str) -> int:
    """A field of /proc/PID/status; 0 once the process has exited."""
    found = re.search(rf"{name}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) * 1_024 if found else 0


@dataclass(eq=False)
class Servers:
    """The processes behind one column of a table. Each `with` block starts them without data."""

    name: str
    program: str
    flags: str = ""
    nodes: int = 1
    parent_dir: Path | None = None
    # The servers to which ratios are reported.
    baselines: list["Servers"] = field(default_factory=list)

    def command(self, node: int) -> list[str]:
        raise NotImplementedError

    def is_ready(self, port: int) -> bool:
        return try_call(port, "PING") == "PONG"

    def place_clients(self, role: str | None = None) -> None:
        """Points `port` at the leader or at a "follower", where servers elect one."""

    def start(self) -> Self:
        self.dir = Path(tempfile.mkdtemp(prefix="kvorum-bench-", dir=self.parent_dir)).absolute()
        self.ports = [find_free_port() for _ in range(self.nodes)]
        self.peer_ports = [find_free_port() for _ in range(self.nodes)]
        self.port = self.ports[0]
        self.processes: list[subprocess.Popen[bytes]] = []
        RUNNING.add(self)
        for node in range(self.nodes):
            self.spawn(node)
        self.await_ready()
        return self

    def spawn(self, node: int) -> None:
        """Starts a node, or restarts one that has ended."""
        command = self.command(node) + shlex.split(self.flags)
        with (self.dir / f"{node}.log").open("wb") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes[node : node + 1] = [process]

    def await_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        while not all(map(self.is_ready, self.ports)):
            self.check_running()
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.name} is not ready after {START_SECONDS_MAX} s")
            time.sleep(0.02)

    def read_log(self, node: int) -> str:
        return (self.dir / f"{node}.log").read_text(errors="replace")

    def check_running(self) -> None:
        for node, process in enumerate(self.processes):
            if (status := process.poll()) is not None:
                log = self.read_log(node)[-2_000:]
                raise RuntimeError(f"{self.name} exited with status {status}:\n{log}")

    def end(self, number: signal.Signals) -> None:
        """Ends the processes, and keeps their data."""
        for process in self.processes:
            process.send_signal(number)
            process.wait(START_SECONDS_MAX)

    def stop(self) -> None:
        # A child in which Redis rewrites its log would run on into the next measurement.
        for pid in (process.pid for process in self.processes if process.poll() is None):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                    os.kill(int(child), signal.SIGKILL)
        self.end(signal.SIGKILL)
        shutil.rmtree(self.dir, ignore_errors=True)
        RUNNING.discard(self)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def cpu_seconds_by_node(self) -> list[float]:
        """User and kernel time, with that of the ended children in which Redis rewrites its log."""
        self.check_running()
        times = []
        for process in self.processes:
            # The id that clock_getcpuclockid(3) returns. /proc counts in ticks of 10 ms.
            own = time.clock_gettime(~process.pid << 3 | 2)
            stat = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            times.append(own + (int(stat[13]) + int(stat[14])) / os.sysconf("SC_CLK_TCK"))
        return times

    def cpu_seconds(self) -> float:
        return sum(self.cpu_seconds_by_node())

    def settle(self, window_seconds: float = 0.005, idle_share: float = 0.2) -> float:
        """Waits for replicas and background threads, 30 s at most. Returns the CPU time so far."""
        used = self.cpu_seconds()
        for _ in range(min(round(30 / window_seconds), 1_000)):
            time.sleep(window_seconds)
            before, used = used, self.cpu_seconds()
            if used - before < idle_share * window_seconds:
                break
        return used

    def await_idle(self) -> None:
        """Also waits for work that starts after a delay, such as freeing deleted values."""
        self.settle(window_seconds=0.5, idle_share=0.02)

    def resident_bytes(self, peak: bool = False) -> int:
        """The memory of the largest process."""
        self.check_running()
        return max(memory_bytes(one.pid, "VmHWM" if peak else "VmRSS") for one in self.processes)

    def settled_resident_bytes(self) -> int:
        """The memory once it changes by less than 1 % in two seconds, or after a minute."""
        size = self.resident_bytes()
        for _ in range(30):
            time.sleep(2)
            before, size = size, self.resident_bytes()
            if abs(size - before) < before / 100:
                break
        return size


class Kvorum(Servers):
    """One node, or a cluster with the default N=3 R=1 W=2. Nodes beyond `nodes` join it."""

    def command(self, node: int) -> list[str]:
        ports = enumerate(zip(self.ports, self.peer_ports, strict=True), 1)
        members = ",".join(f"{number}=127.0.0.1:{port}@{peer}" for number, (port, peer) in ports)
        command = [self.program, "server", "--node-id", str(node + 1)]
        is_initial = node < self.nodes
        command += ["--members", members] if is_initial else ["--join", f"127.0.0.1:{self.port}"]
        command += ["--port", str(self.ports[node]), "--peer-port", str(self.peer_ports[node])]
        command += ["--secret", "a secret of the bench", "--data-dir", f"{self.dir}/{node + 1}"]
        return command + (["--n", "1", "--w", "1"] if self.nodes == 1 else [])

    def is_ready(self, port: int) -> bool:
        return "cluster_state:ok" in try_call(port, "CLUSTER", "INFO")

    def place_clients(self, role: str | None = None) -> None:
        if self.nodes > 1:
            await_stable(self.ports)
            leader = await_leader(self.ports)
            self.port = min(set(self.ports) - {leader}) if role == "follower" else leader


class Redis(Servers):
    """A Redis or Valkey primary, and its replicas."""

    def command(self, node: int) -> list[str]:
        command = [self.program, "--port", str(self.ports[node]), "--bind", "127.0.0.1"]
        command += ["--dir", str(self.dir), "--save", "", "--dbfilename", f"{node}.rdb"]
        command += ["--appenddirname", str(node), "--repl-diskless-sync-delay", "0"]
        return command + (["--replicaof", "127.0.0.1", str(self.port)] if node else [])

    def is_ready(self, port: int) -> bool:
        is_linked = port == self.port or "link_status:up" in try_call(port, "INFO", "replication")
        return is_linked and super().is_ready(port)


@functools.cache
def read_version(program: str) -> str:
    """A server's name and version, such as "Valkey 9.1.0"."""
    text = subprocess.check_output([program, "--version"], text=True, timeout=60)
    if found := re.match(r"(\w+).*?(\d+\.\d+\S*)", text):
        return f"{found[1]} {found[2]}"
    raise RuntimeError(f"{program} --version printed {text!r}")


def peer(options: Options, kind: str, flags: str = "", nodes: int = 1, label: str = "") -> Servers:
    """The server of --valkey or --redis, under the name that it reports."""
    program = options.programs[kind]
    name = f"{read_version(program).split()[0]} {label}".strip()
    return Redis(name, program, flags, nodes, options.dir)


def kvorum(options: Options, name: str, flags: str = "", nodes: int = 1) -> Servers:
    flags = f"{flags} {options.kvorum_args}"
    return Kvorum(name, options.programs["kvorum"], flags, nodes, options.dir)


def lineup(options: Options, *baselines: Servers, flags: str = "", nodes: int = 1) -> list[Servers]:
    """Kvorum with these flags, its variants for --maxmemory and --old, and then the baselines."""
    variants, group = {"": flags}, []
    if options.maxmemory and "--maxmemory" not in flags:
        variants[" maxmemory"] = f"{flags} --maxmemory {options.maxmemory}"
    for label, own_flags in variants.items():
        group.append(new := kvorum(options, f"Kvorum{label}", own_flags, nodes))
        new.baselines = list(baselines)
        if options.old:
            own_flags += f" {options.kvorum_args if options.old_args is None else options.old_args}"
            group.append(Kvorum(f"old{label}", options.old, own_flags, nodes, options.dir))
            new.baselines.append(group[-1])
    return [*group, *baselines]


@contextlib.contextmanager
def running(group: Sequence[Servers]) -> Iterator[list[Servers]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(servers) for servers in group]


def stop_all() -> None:
    for servers in list(RUNNING):
        servers.stop()
