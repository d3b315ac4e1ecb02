"""Runs load generators, and charges the servers' CPU time to their requests."""

import contextlib
import multiprocessing
import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

from bench.client import Client, Command
from bench.measure import PER_CPU, PER_SECOND, Sample, progress
from bench.options import Options
from bench.servers import Servers

CLIENTS, KEYS, DATA = 50, 100_000, "x" * 64
SET, GET = f"SET key:__rand_int__ {DATA}", "GET key:__rand_int__"
LOAD_SECONDS_MAX = 3_600
QUANTILES = {"p50": "p50, ms", "p99": "p99, ms", "p999": "p99.9, ms", "max": "max, ms"}

# An interval in seconds, and what to call with the generator's process id after each.
Ticker = tuple[float, Callable[[int], object]]


@contextlib.contextmanager
def spawn(program: str, arguments: str) -> Iterator["subprocess.Popen[str]"]:
    command, pipe = [program, *shlex.split(arguments)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextlib.contextmanager
def pinned(servers: Servers) -> Iterator[None]:
    """Gives generators the last core, and the servers the others.

    A server that woke on the core of a spinning generator would wait for the scheduler's tick.
    """
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        raise RuntimeError("latencies need two cores")

    def pin(own: set[int], theirs: set[int]) -> None:
        os.sched_setaffinity(0, own)
        for process in servers.processes:
            for thread in Path(f"/proc/{process.pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), theirs)

    pin({max(cores)}, cores - {max(cores)})
    try:
        yield
    finally:
        pin(cores, cores)


def run(servers: Servers, program: str, arguments: str, ticker: Ticker | None = None) -> str:
    """Returns a program's output. Watches the servers: redis-benchmark spins on a dead port."""
    what = f"`{Path(program).name} {arguments[:100]}` on {servers.name}"
    deadline = time.monotonic() + LOAD_SECONDS_MAX
    with spawn(program, arguments) as process:
        while time.monotonic() < deadline:
            try:
                output, errors = process.communicate(timeout=ticker[0] if ticker else 1)
            except subprocess.TimeoutExpired:
                servers.check_running()
                progress.show_if_quiet(what)
                if ticker:
                    ticker[1](process.pid)
                continue
            if process.returncode or "Error" in errors:
                servers.check_running()
                raise RuntimeError(f"{what} failed:\n{output[-1_000:]}{errors[-1_000:]}")
            return output
    raise TimeoutError(f"{what} did not end within {LOAD_SECONDS_MAX} s")


def run_counted(servers: Servers, program: str, arguments: str, count: int) -> tuple[float, str]:
    """Runs a program that sends `count` requests. Returns those per CPU second, and its output."""
    before = servers.settle()
    output = run(servers, program, arguments)
    return count / (servers.settle() - before), output


def benchmark(
    servers: Servers,
    words: str,
    depth: int,
    requests: int,
    keys: int = KEYS,
    clients: int = CLIENTS,
    latency: bool = False,
    program: str = "redis-benchmark",
) -> Sample:
    """One run of redis-benchmark. `words` are further flags, or a command."""
    arguments = f"-p {servers.port} -c {clients} -P {depth} -n {requests} -r {keys} --csv {words}"
    per_cpu, output = run_counted(servers, program, arguments, requests)
    # The last line counts: the LRANGE tests first fill their list.
    if len(columns := re.findall(r',"([\d.]+|inf)"', output)[-7:]) < 7:
        raise RuntimeError(f"{program} {arguments} reported no figures:\n{output}")
    rate, _, _, p50, _, p99, _ = map(float, columns)
    sample = {PER_CPU: per_cpu, PER_SECOND: rate}
    return sample | {"p50, µs": p50 * 1e3, "p99, µs": p99 * 1e3} if latency else sample


def storage_figures(
    servers: Servers, options: Options, arguments: str, ticker: Ticker | None = None
) -> dict[str, float]:
    """What one run of benches/storage_load.rs prints. It checks every reply."""
    program = options.programs["storage_load"]
    words = run(servers, program, f"{arguments} --port {servers.port}", ticker).split()
    return dict(zip(words[::2], map(float, words[1::2]), strict=True))


def storage_load(
    servers: Servers, options: Options, arguments: str, ticker: Ticker | None = None
) -> Sample:
    """The same with its CPU time, for which background work must end before and after."""
    before = servers.settle()
    found = storage_figures(servers, options, arguments, ticker)
    sample = {PER_CPU: found["requests"] / (servers.settle() - before), PER_SECOND: found["rps"]}
    return sample | {metric: found[name] for name, metric in QUANTILES.items()}


@contextlib.contextmanager
def probing(
    ports: Sequence[int], pause_seconds: float, commands: Callable[[int], Sequence[Command]]
) -> Iterator[Sample]:
    """Runs another client on each port. After the block, the sample has their longest wait."""

    def probe(port: int, parent: Connection) -> None:
        with Client(port) as client:
            longest, number = 0.0, 0
            parent.send(None)
            while not parent.poll(pause_seconds):
                began, number = time.monotonic(), number + 1
                client.pipeline(commands(number))
                longest = max(longest, time.monotonic() - began)
        parent.send(longest)

    # Processes, because the load would delay a thread.
    context, pipes = multiprocessing.get_context("fork"), []
    sample: Sample = {}
    try:
        for port in ports:
            ours, theirs = context.Pipe()
            context.Process(target=probe, args=(port, theirs), daemon=True).start()
            theirs.close()
            ours.recv()
            pipes.append(ours)
        yield sample
        for pipe in pipes:
            pipe.send(None)
        sample["longest wait, ms"] = 1e3 * max(pipe.recv() for pipe in pipes)
    except EOFError:
        raise RuntimeError("the client that measures waits failed") from None
