"""What jobs run against: nodes of `kvorum dev`, a redis-server, or a server that runs already."""

import os
import pathlib
import random
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time

READY_WITHIN = 60.0


def ask(port: int, *command: str, seconds: float = 30) -> str:
    """The reply to a command, as it is on the wire; of an array no more than has come."""
    words = [f"${len(word)}\r\n{word}\r\n" for word in command]
    with socket.create_connection(("127.0.0.1", port), timeout=seconds) as server:
        server.sendall(f"*{len(words)}\r\n{''.join(words)}".encode())
        reply = server.recv(1 << 16)
        length = re.match(rb"\$(\d+)\r\n", reply)
        while length and len(reply) < length.end() + int(length[1]) + 2:
            reply += server.recv(1 << 16)
    return reply.decode(errors="replace")


def info_number(port: int, field: str) -> int:
    found = re.search(rf"\n{field}:(\d+)", ask(port, "INFO", "everything"))
    if not found:
        raise RuntimeError(f"the server on port {port} has no {field} in INFO")
    return int(found[1])


def linear_group(port: int) -> dict[str, str]:
    """The fields of the first Raft group in INFO; empty if the node has none."""
    found = re.search(r"\nlinear_group0:(\S+)", ask(port, "INFO", "linear"))
    return dict(field.split("=", 1) for field in found[1].split(",")) if found else {}


def leadership(port: int) -> int:
    """A node's claim to lead, 0 for none: its term, or the number of vnodes that it coordinates."""
    if group := linear_group(port):
        return int(group["term"]) if group["role"] == "leader" else 0
    return info_number(port, "vnodes_coordinated")


def await_reply(port: int, is_right: re.Pattern[str], *command: str) -> None:
    end = time.monotonic() + READY_WITHIN
    while time.monotonic() < end:
        try:
            if is_right.search(ask(port, *command)):
                return
        except OSError:
            pass
        time.sleep(0.05)
    raise RuntimeError(f"the server on port {port} does not become ready")


def free_port() -> int:
    """A port from which on several are likely to be free, also 10,000 above."""
    while True:
        port = random.randrange(11_000, 21_000)
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return port


class Servers:
    """Servers that one may talk to, the ports of one cluster."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports

    def __enter__(self) -> "Servers":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def empty(self) -> None:
        end = time.monotonic() + READY_WITHIN
        # It is no part of a job, and may be repeated while members change.
        passing = ("-TRYAGAIN", "-NOQUORUM", "-UNCERTAIN", "-CLUSTERDOWN")
        while (reply := ask(self.ports[0], "FLUSHALL")).startswith(passing):
            if time.monotonic() > end:
                break
            print(f"      FLUSHALL is repeated: {reply.strip()}", flush=True)
            time.sleep(0.5)
        if not reply.startswith("+OK"):
            raise RuntimeError(f"FLUSHALL: {reply.strip()}")

    def forwarding_ports(self) -> tuple[int, int]:
        """The two nodes that coordinate least, the newest first; one twice if there are few."""
        ports = sorted(self.ports[::-1], key=leadership)
        return ports[0], ports[1 if len(ports) > 2 else 0]

    def holds_keys(self) -> bool:
        return "keys=" in ask(self.ports[0], "INFO", "keyspace")

    def knows(self, command: str) -> bool:
        return ask(self.ports[0], "COMMAND", "INFO", command).startswith("*1\r\n*") and (
            f"\r\n{command}\r\n" in ask(self.ports[0], "COMMAND", "INFO", command)
        )


class Started(Servers):
    """A process that was started for the jobs, with its folder."""

    def __init__(self, *command: str) -> None:
        super().__init__([])
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="kvorum-jobs-"))
        self.log = self.folder / "log"
        command = tuple(word.format(folder=self.folder) for word in command)
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait()
        shutil.rmtree(self.folder)


class Redis(Started):
    def __init__(self) -> None:
        port = free_port()
        super().__init__("redis-server", "--port", str(port), "--dir", "{folder}", "--save", "")
        self.ports = [port]
        await_reply(port, re.compile("PONG"), "PING")


class Kvorum(Started):
    """`kvorum dev`, whose nodes may be killed and started again."""

    READY = re.compile(r" ready on 127\.0\.0\.1, ports? ([\d, ]+):")

    def __init__(self, program: str, nodes: int, flags: list[str]) -> None:
        where = ["--port", str(free_port()), "--data-dir", "{folder}/data"]
        super().__init__(program, "dev", "--nodes", str(nodes), *where, *flags)
        self.returned: dict[int, subprocess.Popen[bytes]] = {}
        end = time.monotonic() + READY_WITHIN
        while not (ready := self.READY.search(self.log.read_text())):
            if self.process.poll() is not None or time.monotonic() > end:
                words = self.log.read_text()
                self.__exit__()
                raise RuntimeError(f"kvorum does not become ready:\n{words}")
            time.sleep(0.05)
        self.ports = [int(port) for port in ready[1].split(",")]

    def __exit__(self, *_: object) -> None:
        for node in self.returned.values():
            node.terminate()
        for node in self.returned.values():
            node.wait()
        super().__exit__()

    def pid_of(self, node: int) -> int:
        if node in self.returned:
            return self.returned[node].pid
        for task in pathlib.Path(f"/proc/{self.process.pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                words = pathlib.Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
                if words[words.index(b"--node-id") + 1] == str(node).encode():
                    return int(child)
        raise RuntimeError(f"node {node} does not run")

    def kill(self, node: int, seconds: float) -> None:
        """Kills a node, and starts it again after so long just as it was."""
        process = pathlib.Path(f"/proc/{(pid := self.pid_of(node))}")
        command = process.joinpath("cmdline").read_bytes().split(b"\0")[:-1]
        variables = process.joinpath("environ").read_bytes().split(b"\0")[:-1]
        os.kill(pid, signal.SIGKILL)
        if node in self.returned:
            self.returned[node].wait()
        time.sleep(seconds)
        with self.log.open("a") as log:
            self.returned[node] = subprocess.Popen(
                command,
                env=dict(variable.split(b"=", 1) for variable in variables),
                # It stops when this ends.
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        await_reply(self.ports[node - 1], re.compile("PONG"), "PING")
