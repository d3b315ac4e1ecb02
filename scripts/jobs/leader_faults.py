"""Three nodes whose leader is killed, cut off or paused over and over while a job runs.

The node that the job talks to is spared: when it wins an election, it is told to transfer
leadership before the next fault. The nodes are started as `kvorum dev` would start them, except
that for `cut` their peer links pass through TCP relays in this process, which needs no privileges.
"""

import asyncio
import concurrent.futures
import contextlib
import os
import pathlib
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Coroutine, Iterator

from chaos import network

from .leadership import await_leader, await_stable, until
from .servers import Servers, ask, info_number, leadership, linear_group

FAULTS = ("kill", "cut", "pause")
NODES = (1, 2, 3)

# A job spreads its work over this time. No fault begins in the last part, because the job's final
# checks tolerate no error.
JOB_SECONDS = 12.0
QUIET_END_SECONDS = 3.5
# Time between a recovery and the next fault.
CALM_SECONDS = 1.0
# How long a fault lasts after the successor is elected: both may then believe that they lead.
OVERLAP_SECONDS = 1.0
ELECTION_SECONDS_MAX = 15.0


class LeaderFaultCluster(Servers):
    """`fault_count` and `failure` describe the latest `injecting_faults` block."""

    def __init__(
        self, program: str, flags: list[str], fault: str, log_folder: pathlib.Path
    ) -> None:
        self.network = (network.Relays if fault == "cut" else network.Loopback)(len(NODES))
        super().__init__([self.network.address(node)[1] for node in NODES])
        self.program, self.flags, self.fault, self.log_folder = program, flags, fault, log_folder
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="kvorum-jobs-"))
        self.variables = {**os.environ, "KVORUM_SECRET": secrets.token_hex(16)}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.relay_loop = asyncio.new_event_loop()
        self.fault_count = 0
        self.failure = ""

    def __enter__(self) -> "LeaderFaultCluster":
        threading.Thread(target=self.relay_loop.run_forever, daemon=True).start()
        try:
            shutil.rmtree(self.log_folder, ignore_errors=True)
            self.log_folder.mkdir(parents=True)
            self.run_on_relays(self.network.open())
            for node in NODES:
                self.start(node)
            until("the nodes start", self.has_started)
            await_stable(self.ports)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.run_on_relays(self.network.cut([]))
        self.run_on_relays(self.network.close())
        shutil.rmtree(self.folder)

    def run_on_relays(self, step: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(step, self.relay_loop).result(timeout=10)

    def start(self, node: int) -> None:
        command = [self.program, "server", "--node-id", str(node), *self.flags]
        command += ["--members", self.network.members(node), "--data-dir", f"{self.folder}/{node}"]
        with (self.log_folder / f"node-{node}.log").open("a") as log:
            self.processes[node] = subprocess.Popen(
                command, env=self.variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def has_started(self) -> bool:
        for node, process in self.processes.items():
            if process.poll() is not None:
                output = (self.log_folder / f"node-{node}.log").read_text(errors="replace")
                raise SystemExit(f"jobs.sh: node {node} exited:\n{output[-2000:]}")
        return all("PONG" in ask(port, "PING") for port in self.ports)

    def spared_port(self) -> int:
        """A follower, for a job and its workers."""
        leader = await_leader(self.ports)
        return [port for port in self.ports if port != leader][-1]

    @contextlib.contextmanager
    def injecting_faults(self, spared: int) -> Iterator[None]:
        self.fault_count, self.failure = 0, ""
        has_ended = threading.Event()
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            injecting = pool.submit(self.inject_faults, spared, has_ended)
            try:
                yield
            finally:
                has_ended.set()
        if error := injecting.exception():
            self.failure = f"{error}; see {self.log_folder}"
        elif not self.fault_count:
            self.failure = "the job ended before the first fault"

    def inject_faults(self, spared: int, has_ended: threading.Event) -> None:
        # A program may take seconds to start. The probe is a client too.
        until(
            "the job connects",
            lambda: has_ended.is_set() or info_number(spared, "connected_clients") > 1,
        )
        deadline = time.monotonic() + JOB_SECONDS - QUIET_END_SECONDS
        while not has_ended.wait(CALM_SECONDS) and time.monotonic() < deadline:
            leader = self.leader_other_than(spared)
            with self.faulty(NODES[self.ports.index(leader)]):
                await_leader([port for port in self.ports if port != leader], ELECTION_SECONDS_MAX)
                self.fault_count += 1
                has_ended.wait(OVERLAP_SECONDS)
            await_stable(self.ports)

    def leader_other_than(self, spared: int) -> int:
        def has_yielded() -> bool:
            if leadership(spared) and linear_group(spared):
                reply = ask(spared, "KV.LINEAR", "TRANSFER")
                if reply.startswith("-"):
                    raise RuntimeError(f"KV.LINEAR TRANSFER: {reply.strip()}")
            return not leadership(spared) and any(map(leadership, others))

        others = [port for port in self.ports if port != spared]
        until("the job's node gives up leadership", has_yielded, ELECTION_SECONDS_MAX)
        return await_leader(others, ELECTION_SECONDS_MAX)

    @contextlib.contextmanager
    def faulty(self, node: int) -> Iterator[None]:
        process = self.processes[node]
        with contextlib.ExitStack() as recovery:
            if self.fault == "kill":
                process.kill()
                process.wait()
                recovery.callback(self.start, node)
            elif self.fault == "pause":
                process.send_signal(signal.SIGSTOP)
                recovery.callback(process.send_signal, signal.SIGCONT)
            else:
                others = [other for other in NODES if other != node]
                self.run_on_relays(self.network.cut(network.between([node], others)))
                recovery.callback(lambda: self.run_on_relays(self.network.cut([])))
            yield
