#!/usr/bin/env python3
"""Measures how long clients that are configured for Sentinel pause when the coordinator is killed.

Each client runs one operation after another against three nodes, with its library's default
timeouts. The coordinator is first in its list of Sentinels. The pause is the longest time after the
kill without a completed operation that began after it; for a queue, an operation ends in the
worker. The clients are installed as for jobs.sh. The exit status is 1 if a pause exceeds the limit.
"""

import argparse
import contextlib
import itertools
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))

from jobs.install import command_of  # noqa: E402
from jobs.servers import ask, free_port, leadership  # noqa: E402
from jobs.table import Job  # noqa: E402

LIMIT_SECONDS = 3.0
OBSERVED_SECONDS = 8.0
START_SECONDS = 90.0

PROBES = (
    Job("redis-py", "python/sentinel_probe.py master"),
    Job("redis-py-replica", "python/sentinel_probe.py replica"),
    Job("celery", "python/sentinel_probe.py celery"),
    Job("ioredis", "node/sentinel_probe.mjs master"),
    Job("ioredis-slave", "node/sentinel_probe.mjs slave"),
    Job("node-redis", "node/sentinel_probe.mjs node-redis"),
    Job("sidekiq", "ruby/sentinel_probe.rb", "ruby ruby-sidekiq"),
)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    names = [probe.name for probe in PROBES]
    parser.add_argument("clients", nargs="*", metavar="CLIENT", help=f"of {', '.join(names)}")
    parser.add_argument("--kvorum", default="target/debug/kvorum", help="the program")
    parser.add_argument("--level", choices=("eventual", "quorum", "linear"), default="eventual")
    parser.add_argument("--sentinel-port", action="store_true", help="instead of the client port")
    options = parser.parse_args()
    if unknown := set(options.clients) - set(names):
        parser.error(f"no such client: {' '.join(sorted(unknown))}")
    return options


def wait_until(what: str, is_so: Callable[[], object]) -> None:
    end = time.monotonic() + START_SECONDS
    while time.monotonic() < end:
        with contextlib.suppress(OSError):
            if is_so():
                return
        time.sleep(0.1)
    raise RuntimeError(f"not within {START_SECONDS:.0f} s: {what}")


def spawn(
    stack: contextlib.ExitStack, command: list[str], log: pathlib.Path, **variables: str
) -> subprocess.Popen[bytes]:
    """Starts a process in a group of its own, which is killed when the stack is left."""
    with log.open("w") as output:
        process = subprocess.Popen(
            command,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    def end() -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    stack.callback(end)
    return process


def operations(path: pathlib.Path) -> list[tuple[float, float]]:
    """When each completed operation began and ended."""
    lines = path.read_text().split("\n")[:-1]
    return [(float(began), float(ended)) for began, ended in map(str.split, lines)]


def longest_pause(path: pathlib.Path, killed: float) -> float:
    last = killed + OBSERVED_SECONDS
    ends = sorted(ended for began, ended in operations(path) if began > killed and ended < last)
    return max(later - earlier for earlier, later in itertools.pairwise([killed, *ends, last]))


def main() -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options = arguments()
    probes = [probe for probe in PROBES if probe.name in options.clients or not options.clients]
    commands = {probe.name: command_of(probe) for probe in probes}
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        first = free_port()
        ports = [first, first + 1, first + 2]
        members = ",".join(f"127.0.0.1:{port}" for port in ports)
        nodes = {}
        for port in ports:
            flags = f"--port {port} --sentinel-port {port + 3} --replica-port {port + 6}"
            flags += f" --members {members} --level {options.level} --secret failover"
            command = [options.kvorum, "server", *flags.split(), "--data-dir", f"{folder}/{port}"]
            nodes[port] = spawn(stack, command, folder / f"{port}.log")
        wait_until("ready nodes", lambda: all("+READY" in ask(port, "KV.READY") for port in ports))
        wait_until("one coordinator", lambda: sum(leadership(port) > 0 for port in ports) == 1)
        ports.sort(key=leadership, reverse=True)
        sentinels = ",".join(str(port + 3 * options.sentinel_port) for port in ports)
        for name, command in commands.items():
            record = folder / name
            record.touch()
            words = [word.format(port=ports[0]) for word in command]
            variables = {"JOB_SENTINELS": sentinels, "JOB_RECORD": str(record)}
            spawn(stack, words, folder / f"{name}.log", **variables)
        try:
            wait_until("clients", lambda: all(len(operations(folder / n)) > 20 for n in commands))
        except RuntimeError:
            for name in commands:
                print(f"-- {name}\n{(folder / f'{name}.log').read_text()[-1000:]}")
            raise
        nodes[max(ports, key=leadership)].kill()
        killed = time.time()
        time.sleep(OBSERVED_SECONDS)
        pauses = {name: longest_pause(folder / name, killed) for name in commands}
        for name, pause in pauses.items():
            print(f"{'ok  ' if pause <= LIMIT_SECONDS else 'FAIL'}  {name:18}{pause:5.2f} s")
            if pause > LIMIT_SECONDS:
                print((folder / f"{name}.log").read_text()[-2000:])
    return int(max(pauses.values()) > LIMIT_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
