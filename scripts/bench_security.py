#!/usr/bin/env python3
"""Measures what TLS, a restricted user and encrypted links cost, in requests per CPU second.

Each line compares two set-ups that take turns under the same load from redis-benchmark, and gives
the median of the rounds' ratios. Both servers write an append-only log and sync it once a second.
"""

import argparse
import contextlib
import os
import pathlib
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from jobs.servers import Started, ask, await_reply, free_port

RULES = "on >word -@all +@read +@write +config|get ~other:* ~key:*"
LOADS = [("set", 1, 60_000), ("get", 1, 60_000), ("set", 16, 400_000), ("get", 16, 600_000)]


@dataclass
class Setup:
    """Running servers, and the flags by which redis-benchmark reaches the first."""

    servers: list[Started]
    client_flags: list[str] = field(default_factory=list)

    def cpu_seconds(self) -> float:
        threads = (pathlib.Path(f"/proc/{one.process.pid}/task") for one in self.servers)
        stats = (task / "schedstat" for tasks in threads for task in tasks.iterdir())
        return sum(int(stat.read_text().split()[0]) for stat in stats) / 1e9

    def rate(self, benchmark: str, test: str, pipeline: int, requests: int) -> float:
        load = ["-q", "-t", test, "-P", str(pipeline), "-n", str(requests), "-r", "100000"]
        before = self.cpu_seconds()
        subprocess.run([benchmark, *load, *self.client_flags], check=True, capture_output=True)
        # Replicas may still be applying the last writes.
        time.sleep(0.2)
        return requests / (self.cpu_seconds() - before)


@contextlib.contextmanager
def single(command: list[str], certificates: str) -> Iterator[dict[str, Setup]]:
    """One server, and the three ways to reach it."""
    port, tls_port = free_port(), free_port()
    tls = ["--tls-port", str(tls_port), "--tls-auth-clients", "no"]
    tls += ["--tls-cert-file", f"{certificates}/crt", "--tls-key-file", f"{certificates}/key"]
    with Started(*command, "--port", str(port), *tls) as server:
        assert isinstance(server, Started)
        await_reply(port, re.compile("OK"), "SET", "ready", "1")
        if "OK" not in ask(port, "ACL", "SETUSER", "app", *RULES.split()):
            raise RuntimeError(f"{command[0]} has no ACL")
        yield {
            "plain": Setup([server], ["-p", str(port)]),
            "TLS": Setup([server], ["-p", str(tls_port), "--tls", "--insecure"]),
            "restricted user": Setup([server], ["-p", str(port), "--user", "app", "-a", "word"]),
        }


@contextlib.contextmanager
def cluster(program: str, nodes: int, *flags: str) -> Iterator[Setup]:
    ports = [(free_port(), free_port()) for _ in range(nodes)]
    members = ",".join(f"{n}=127.0.0.1:{port}@{peer}" for n, (port, peer) in enumerate(ports, 1))
    with contextlib.ExitStack() as stack:
        servers = []
        for node in range(1, nodes + 1):
            place = ["--node-id", str(node), "--members", members, "--data-dir", "{folder}/data"]
            servers.append(Started(program, "server", *place, *flags))
            stack.push(servers[-1])
        for port, _ in ports:
            await_reply(port, re.compile("^.?READY"), "KV.READY")
        yield Setup(servers, ["-p", str(ports[0][0])])


def compare(options: argparse.Namespace, title: str, one: Setup, other: Setup) -> None:
    for test, pipeline, requests in LOADS:
        load = (options.benchmark, test, pipeline, requests // len(one.servers))
        rounds = [(one.rate(*load), other.rate(*load)) for _ in range(options.rounds + 1)][1:]
        ratios = sorted(first / second for first, second in rounds)
        first, second = (statistics.median(rates) for rates in zip(*rounds, strict=True))
        print(
            f"{title}, {test.upper()} -P {pipeline}: {statistics.median(ratios):.2f}"
            f" ({ratios[0]:.2f} to {ratios[-1]:.2f}), {first:,.0f} against {second:,.0f}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kvorum", default="target/release/kvorum", help="the program to measure")
    parser.add_argument("--server", default="redis-server", help="Valkey or Redis, built with TLS")
    parser.add_argument("--benchmark", default="redis-benchmark", help="built with TLS")
    parser.add_argument("--old", help="an earlier build of Kvorum to compare with")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    os.environ["KVORUM_SECRET"] = "the benchmark's secret"
    with tempfile.TemporaryDirectory() as folder:
        request = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=bench"
        subprocess.run(request.split(), cwd=folder, check=True, capture_output=True)
        own = [options.kvorum, "server", "--data-dir", "{folder}/data"]
        own += ["--peer-port", str(free_port())]
        other = [options.server, "--dir", "{folder}", "--save", "", "--appendonly", "yes"]
        with single(own, folder) as kvorum, single(other, folder) as reference:
            for way in kvorum:
                compare(options, f"{way}, beside the other server", kvorum[way], reference[way])
    with cluster(options.kvorum, 3, "--peer-encryption", "require") as encrypted:
        with cluster(options.kvorum, 3, "--peer-encryption", "off") as plain:
            compare(options, "encrypted links, beside plain ones", encrypted, plain)
        if options.old:
            with cluster(options.old, 3) as old:
                compare(options, "encrypted links, beside the old build", encrypted, old)
    if options.old:
        with cluster(options.kvorum, 1) as new, cluster(options.old, 1) as old:
            compare(options, "one node, beside the old build", new, old)


if __name__ == "__main__":
    main()
