"""A list and a hash that are larger than `maxmemory`: what their commands cost, and what another
client notices."""

import functools
import multiprocessing
import pathlib
import random
import re
import socket
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection

from chaos.resp import encode
from jobs.servers import info_number

ELEMENT_SIZE = 1_000
PIPELINE = 50
PROBE_PAUSE_SECONDS = 0.002

# INFO's figures of the disk tier are at most this old.
INFO_AGE_SECONDS = 1.2

HEADS = ["phase", "CPU µs each", "page reads each", "peak RSS, MB", "other client, ms"]

Command = list[str | bytes]


class Client:
    """Sends commands whose replies are not arrays."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.replies = self.socket.makefile("rb")

    def call(self, commands: list[Command]) -> None:
        self.socket.sendall(b"".join(map(encode, commands)))
        for _ in commands:
            line = self.replies.readline()
            if not line or line.startswith((b"-", b"$-1")):
                raise RuntimeError(f"{commands[0][0]!r} failed: {line!r}")
            if line.startswith(b"$"):
                self.replies.read(int(line[1:]) + 2)


def probe(port: int, parent: Connection) -> None:
    """Uses a small key and the list until the parent sends a message, and answers with the longest
    wait in seconds. It is a process, so that the load cannot delay it."""
    client, longest = Client(port), 0.0
    while not parent.poll(PROBE_PAUSE_SECONDS):
        began = time.monotonic()
        client.call([["SET", f"small:{random.randrange(999)}", "v"], ["LLEN", "list"]])
        longest = max(longest, time.monotonic() - began)
    parent.send(longest)


class LargeCollections:
    """The phases of one run against the server with this port and process id."""

    def __init__(self, port: int, pid: int) -> None:
        self.port, self.pid, self.client = port, pid, Client(port)
        self.noise = random.randbytes(200 * ELEMENT_SIZE)
        self.sent = 0

    def element(self) -> bytes:
        start = random.randrange(len(self.noise) - ELEMENT_SIZE)
        return self.noise[start : start + ELEMENT_SIZE]

    def send(self, count: int, command: Callable[[int], Command]) -> None:
        for first in range(0, count, PIPELINE):
            self.client.call([command(nth) for nth in range(first, first + PIPELINE)])
        self.sent += count

    def push_or_pop(self, nth: int) -> Command:
        return ["RPUSH", "list", self.element()] if nth % 2 else ["LPOP", "list"]

    def rewrite(self) -> None:
        self.client.call([["BGREWRITEAOF"]])
        while info_number(self.port, "aof_rewrite_in_progress"):
            self.send(10 * PIPELINE, self.push_or_pop)

    def phase(self, name: str, work: Callable[[], None]) -> list[str]:
        reads, self.sent = info_number(self.port, "page_reads"), 0
        ours, theirs = multiprocessing.Pipe()
        other = multiprocessing.Process(target=probe, args=(self.port, theirs), daemon=True)
        other.start()
        # The id that clock_getcpuclockid(3) returns on Linux.
        clock = ~self.pid << 3 | 2
        before = time.clock_gettime(clock)
        work()
        used = time.clock_gettime(clock) - before
        ours.send(None)
        longest = ours.recv()
        other.join()
        time.sleep(INFO_AGE_SECONDS)
        reads = info_number(self.port, "page_reads") - reads
        status = pathlib.Path(f"/proc/{self.pid}/status").read_text()
        peak_kib = int(re.findall(r"VmHWM:\s*(\d+)", status)[0])
        per_command = (f"{used / self.sent * 1e6:.1f}", f"{reads / self.sent:.2f}")
        return [name, *per_command, str(peak_kib >> 10), f"{longest * 1e3:.0f}"]

    def run(self, elements: int) -> Iterator[list[str]]:
        def hget(_: int) -> Command:
            return ["HGET", "hash", str(random.randrange(elements))]

        phases: dict[str, tuple[int, Callable[[int], Command]]] = {
            "RPUSH": (elements, lambda _: ["RPUSH", "list", self.element()]),
            "HSET": (elements, lambda nth: ["HSET", "hash", str(nth), self.element()]),
            "RPUSH and LPOP": (200_000, self.push_or_pop),
            "HGET": (20_000, hget),
        }
        for name, (count, command) in phases.items():
            yield self.phase(name, functools.partial(self.send, count, command))
        yield self.phase("RPUSH and LPOP during BGREWRITEAOF", self.rewrite)
