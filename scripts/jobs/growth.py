"""A cluster whose members change while jobs run: it grows 1 → 3 → 5, then replaces a dead node."""

import concurrent.futures
import os
import pathlib
import re
import secrets
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable

from .servers import Servers, ask, await_reply, free_port, info_number, leadership

CHANGE_SECONDS_MAX = 180.0


class GrowingCluster(Servers):
    """Starts with one node. `ports` are those of the members that are alive and have joined."""

    def __init__(self, program: str, flags: list[str], log_folder: pathlib.Path) -> None:
        super().__init__([])
        self.program, self.flags, self.log_folder = program, flags, log_folder
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="kvorum-jobs-"))
        self.variables = {**os.environ, "KVORUM_SECRET": secrets.token_hex(16)}
        # By port, in the order of their node ids.
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.is_closing = threading.Event()

    def __enter__(self) -> "GrowingCluster":
        try:
            self.ports = [self.start(self.unused_port())]
            self.await_ready(self.ports)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        shutil.rmtree(self.folder)

    def run_through_changes(self, run_job: Callable[[str], bool]) -> bool:
        """Runs a job on one node, over and over during each change, and once after the last.

        `run_job` gets the name of the phase, and returns whether the job passed.
        """
        if not run_job("on 1 node"):
            return False
        if not self.run_during(lambda: self.grow_to(3), lambda: run_job("growing to 3")):
            return False
        if not self.run_during(lambda: self.grow_to(5), lambda: run_job("growing to 5")):
            return False
        # Between two runs: most programs give up on a lost connection, which --kill is about.
        dead = self.kill_coordinator()
        if not self.run_during(lambda: self.replace(dead), lambda: run_job("replacing a node")):
            return False
        return run_job("afterwards")

    def run_during(self, change: Callable[[], None], run_job: Callable[[], bool]) -> bool:
        def change_once_job_has_connected() -> None:
            # A program may take longer to start than the change takes. Each probe is a client too.
            self.until(
                "the job connects",
                lambda: any(info_number(port, "connected_clients") > 1 for port in self.ports),
            )
            change()

        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            changing = pool.submit(change_once_job_has_connected)
            try:
                while run_job():
                    if changing.done():
                        changing.result()
                        return True
                return False
            finally:
                if not changing.done():
                    self.is_closing.set()

    def grow_to(self, count: int) -> None:
        join = f"127.0.0.1:{self.ports[0]}"
        missing = count - len(self.ports)
        new = [self.start(self.unused_port(), "--join", join) for _ in range(missing)]
        self.await_members(self.ports + new)

    def kill_coordinator(self) -> str:
        """Kills the leader or main coordinator, and returns its name once the others serve."""
        port = max(self.ports, key=leadership)
        self.processes[port].kill()
        self.processes[port].wait()
        self.ports = [other for other in self.ports if other != port]
        for other in self.ports:
            await_reply(other, re.compile(r"^\+OK"), "SET", "probe", "1")
        self.await_ready(self.ports)
        return f"n{list(self.processes).index(port) + 1}"

    def replace(self, dead: str) -> None:
        port, host = self.unused_port(), self.ports[0]
        successor = f"n{len(self.processes) + 1}=127.0.0.1:{port}"
        self.until(
            "the replacement is committed",
            lambda: self.tool(host, "cluster", "commit", "replace", dead, successor),
        )
        self.start(port, "--join", f"127.0.0.1:{host}")
        self.await_members([*self.ports, port])

    def unused_port(self) -> int:
        while (port := free_port()) in self.processes:
            pass
        return port

    def start(self, port: int, *flags: str) -> int:
        node = len(self.processes) + 1
        own = ["--node-id", str(node), "--port", str(port), "--data-dir", f"{self.folder}/{node}"]
        self.log_folder.mkdir(parents=True, exist_ok=True)
        with (self.log_folder / f"node-{node}.log").open("w") as log:
            self.processes[port] = subprocess.Popen(
                [self.program, "server", *own, *self.flags, *flags],
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        return port

    def await_members(self, ports: list[int]) -> None:
        """Waits until these nodes are the members, and no change is under way at any of them."""
        self.await_ready(ports)
        self.until(
            "the change ends",
            lambda: all("\r\nchange:none\r\n" in ask(port, "INFO", "quorum") for port in ports),
        )
        self.ports = ports

    def await_ready(self, ports: list[int]) -> None:
        self.until(
            "all nodes are ready",
            lambda: all(self.tool(port, "health", "--ready") for port in ports),
        )

    def tool(self, port: int, *arguments: str) -> bool:
        command = [self.program, *arguments, "--port", str(port)]
        done = subprocess.run(command, capture_output=True, timeout=CHANGE_SECONDS_MAX, check=False)
        return done.returncode == 0

    def until(self, what: str, is_so: Callable[[], bool]) -> None:
        deadline = time.monotonic() + CHANGE_SECONDS_MAX
        while not is_so():
            if self.is_closing.wait(0.05) or time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting until {what}; see {self.log_folder}")
