"""More small keys than memory holds: their costs beside Kvrocks, and the memory of a cluster."""

import contextlib
import itertools
import random
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from bench.client import Client, await_text, call, read_info, try_call
from bench.measure import Phases, Rows, Sample, take_turns
from bench.options import Options
from bench.servers import MIB, Servers, disk_bytes, lineup
from jobs.leadership import until

LIMIT = "--maxmemory 64mb"
DEPTH = 100
PHASE_SECONDS_MAX = 1_800

# A request for a key's number, and its reply. The keys and values are those of redis-benchmark.
Exchange = tuple[bytes, bytes]
SET: Exchange = (b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$3\r\nxxx\r\n", b"+OK\r\n")
GET: Exchange = (b"*2\r\n$3\r\nGET\r\n$16\r\nkey:%012d\r\n", b"$3\r\nxxx\r\n")


class Kvrocks(Servers):
    """Its block cache, which also holds indexes and filters, and its write buffers have 64 MiB."""

    def command(self, node: int) -> list[str]:
        command = [self.program, "--port", str(self.ports[node]), "--bind", "127.0.0.1"]
        command += ["--dir", str(self.dir), "--workers", "2", "--rocksdb.block_cache_size", "48"]
        command += ["--rocksdb.write_buffer_size", "8", "--rocksdb.max_write_buffer_number", "2"]
        return command


def send(port: int, exchange: Exchange, numbers: Iterable[int]) -> None:
    """Checks every reply. The names are scattered, so that no store gets them in its order."""
    (request, reply), remaining = exchange, iter(numbers)
    with Client(port) as client:
        while batch := list(itertools.islice(remaining, DEPTH)):
            names = [number * 618_033_988_749 % 10**12 for number in batch]
            client.socket.sendall(request * len(batch) % tuple(names))
            expected = reply * len(batch)
            while expected:
                received = client.input.read1(len(expected))
                if not received or not expected.startswith(received):
                    raise RuntimeError(f"unexpected replies: {received[:2_000]!r}")
                expected = expected[len(received) :]


def written_bytes(servers: Servers) -> int:
    """What was passed to write(2). The page cache may absorb some of it."""
    text = Path(f"/proc/{servers.processes[0].pid}/io").read_text()
    return int(re.findall(r"wchar: (\d+)", text)[0])


def used_disk_bytes(servers: Servers) -> int:
    """Includes open files that have no name, such as the page file."""
    total = disk_bytes(servers.dir)
    for file in Path(f"/proc/{servers.processes[0].pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            total += file.stat().st_blocks * 512 if file.stat().st_nlink == 0 else 0
    return total


def restart(servers: Servers) -> None:
    servers.end(signal.SIGKILL)
    for node in range(servers.nodes):
        servers.spawn(node)
    servers.await_ready()

    def is_served() -> bool:
        return all(try_call(port, "GET", f"key:{0:012}") == "xxx" for port in servers.ports)

    until("the keys are served", is_served, PHASE_SECONDS_MAX)


def beside_kvrocks(options: Options) -> Rows:
    """Small keys under `maxmemory 64mb`, beside Kvrocks with as much memory."""
    reads = options.size(1_000_000, 200_000)

    def phases(keys: int, servers: Servers) -> Phases:
        def cpu_us(exchange: Exchange, numbers: list[int] | range) -> float:
            before = servers.cpu_seconds()
            send(servers.port, exchange, numbers)
            servers.await_idle()
            return (servers.cpu_seconds() - before) / len(numbers) * 1e6

        def row(name: str, figure: float) -> tuple[str, Sample]:
            return name, {f"{keys:,} keys": figure}

        draw = random.Random(1)
        with servers:
            yield row("SET of a new key, CPU µs", cpu_us(SET, range(keys)))
            yield row("bytes written per key", written_bytes(servers) / keys)
            yield row("bytes of disk per key", used_disk_bytes(servers) / keys)
            cold = draw.sample(range(keys // 2), reads)
            yield row("GET of a cold key, CPU µs", cpu_us(GET, cold))
            zipf = [int(keys ** draw.random()) - 1 for _ in range(reads)]
            yield row("GET by Zipf's law, CPU µs", cpu_us(GET, zipf))
            yield row("peak resident, MiB", servers.resident_bytes(peak=True) / MIB)
            began = time.monotonic()
            restart(servers)
            yield row("restart after `kill -9`, s", time.monotonic() - began)

    kvrocks = Kvrocks("Kvrocks", options.programs["kvrocks"], parent_dir=options.dir)
    for keys in (options.size(2_000_000, 2_000_000), options.size(20_000_000, 4_000_000)):
        yield from take_turns(lineup(options, kvrocks, flags=LIMIT), partial(phases, keys), 1)


def three_nodes(options: Options) -> Rows:
    """The memory of three nodes with twenty million keys under `maxmemory 64mb`."""
    keys = options.size(20_000_000, 2_000_000)

    def phases(servers: Servers) -> Phases:
        def has_all_keys(port: int) -> bool:
            return read_info(port, "hot_keys") + read_info(port, "cold_keys") >= keys

        def measure(name: str, work: Callable[[], object]) -> tuple[str, Sample]:
            for process in servers.processes:
                Path(f"/proc/{process.pid}/clear_refs").write_text("5")
            began = time.monotonic()
            work()
            for port in servers.ports:
                until("a node has all keys", partial(has_all_keys, port), PHASE_SECONDS_MAX)
                await_text(port, "READY", "KV.READY", seconds=PHASE_SECONDS_MAX)
            peak = servers.resident_bytes(peak=True) / MIB
            return name, {"peak resident, MiB": peak, "seconds": time.monotonic() - began}

        def wipe() -> None:
            servers.processes[2].kill()
            servers.processes[2].wait()
            shutil.rmtree(servers.dir / "3")
            servers.spawn(2)
            servers.await_ready()

        def run_tool(name: str) -> None:
            file, port = str(servers.dir / "backup"), str(servers.port)
            command = [servers.program, name, file, "--port", port]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

        def restore() -> None:
            call(servers.port, "FLUSHALL")
            run_tool("restore")

        with servers:
            servers.place_clients()
            yield measure("fill", partial(send, servers.port, SET, range(keys)))
            yield measure("restart after `kill -9`", partial(restart, servers))
            yield measure("refill a wiped node", wipe)
            yield measure("backup", partial(run_tool, "backup"))
            yield measure("FLUSHALL and restore", restore)
            yield measure("read every key", partial(send, servers.port, GET, range(keys)))

    return take_turns(lineup(options, flags=LIMIT, nodes=3), phases, 1)
