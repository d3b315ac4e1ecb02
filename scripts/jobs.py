"""Runs jobs of programs that were written for Redis. Run it by scripts/jobs.sh, which tells how.

The exit status is 0 if all went well, 1 if a job failed or its program is missing, 2 for wrong
arguments.
"""

import argparse
import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))

from jobs import recipes  # noqa: E402
from jobs.growth import GrowingCluster  # noqa: E402
from jobs.install import CACHE, Missing, command_of  # noqa: E402
from jobs.leader_faults import FAULTS, JOB_SECONDS, LeaderFaultCluster  # noqa: E402
from jobs.servers import Kvorum, Redis, Servers  # noqa: E402
from jobs.table import JOBS, Job  # noqa: E402

# How long the work of a job is spread while nodes are killed, and when that happens.
KILL_SECONDS = 8.0
ALIVE, DEAD = 1.5, 1.0
LONGEST = 90.0

LEVELS = {"eventual": [], "quorum": ["--r", "2", "--w", "2"], "linear": ["--level", "linear"]}


def main() -> int:
    # What was started is ended in every case.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options = arguments()
    chosen = [job for job in JOBS if job.name in options.jobs]
    if options.list:
        for job in JOBS:
            print(f"{job.name:26}{' needs ' + ', '.join(job.needs).upper() if job.needs else ''}")
        return 0
    unknown: list[Job] = []
    missing: list[str] = []
    failed: list[str] = []
    with servers(options) as under_test:
        if options.port and not options.flush and under_test.holds_keys():
            sys.exit(f"jobs.sh: the server on port {options.port} holds keys: --flush removes them")
        if options.recipes:
            chosen = [job for job in chosen or JOBS if job.name in recipes.read_recipes()]
        elif not chosen:
            has_faults = options.kill or options.leader
            chosen = [job for job in JOBS if job.endures or not has_faults]
            if (has_faults or options.grow) and options.level != "linear":
                chosen = [job for job in chosen if not job.is_strict]
            unknown = [job for job in chosen if not all(map(under_test.knows, job.needs))]
            chosen = [job for job in chosen if job not in unknown]
        count = len(under_test.ports)
        firsts = list(map(str, range(1, count + 1))) if options.node == "all" else [options.node]
        for first in firsts:
            if len(firsts) > 1:
                print(f"-- through node {first}")
            for job in chosen:
                try:
                    command = command_of(job)
                except Missing as why:
                    print(f"SKIP  {job.name:26}        {why}", flush=True)
                    missing.append(job.name)
                    continue
                if options.grow:
                    has_passed = run_growing(job, command, first, options)
                elif options.recipes:
                    has_passed = run_recipe(job, command, first, options)
                else:
                    has_passed = run(job, command, ports_of(under_test, first), under_test, options)
                if not has_passed:
                    failed.append(job.name)
    if unknown:
        lacking = " ".join(job.name for job in unknown)
        print(f"not run, for the server lacks commands: {lacking}")
    if missing:
        print(f"NOT RUN, for their programs are missing: {' '.join(missing)}")
    if failed:
        print(f"{len(failed)} failed; their words are in {CACHE / 'logs'}")
    return int(bool(failed) or bool(missing) and not options.allow_missing)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="jobs.sh", description="see jobs.sh --help")
    parser.add_argument("jobs", nargs="*", metavar="JOB")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--node", default="1")
    parser.add_argument("--level", choices=LEVELS, default="eventual")
    parser.add_argument("--grow", action="store_true")
    parser.add_argument("--recipes", action="store_true")
    parser.add_argument("--kill", action="store_true")
    parser.add_argument("--leader", choices=FAULTS)
    parser.add_argument("--redis", action="store_true")
    parser.add_argument("--port", type=int)
    parser.add_argument("--other-port", type=int)
    parser.add_argument("--flush", action="store_true")
    parser.add_argument("--tags", action="store_true")
    parser.add_argument("--allow-missing", action="store_true")
    parser.add_argument("--kvorum", default="target/debug/kvorum")
    options = parser.parse_args()
    unknown = set(options.jobs) - {job.name for job in JOBS}
    if unknown:
        parser.error(f"no such job: {' '.join(sorted(unknown))}; --list names them")
    if options.kill and (options.port or options.redis or options.nodes < 3):
        parser.error("--kill wants a cluster of its own, of three nodes or more")
    if (options.grow or options.level != "eventual") and (options.port or options.redis):
        parser.error("--grow and --level need a Kvorum cluster of their own")
    if options.grow and (options.kill or options.node not in ("1", "forwarding")):
        parser.error("--grow goes with --node 1 or forwarding, and not with --kill")
    others = (options.port, options.redis, options.grow, options.kill, options.leader, options.tags)
    if options.recipes and (any(others) or options.level == "linear"):
        parser.error("--recipes goes only with --nodes, --node and a --level below linear")
    if options.recipes and (without := set(options.jobs) - recipes.read_recipes().keys()):
        parser.error(f"no recipe for {' '.join(sorted(without))}")
    if options.leader and (options.port or options.redis or options.grow or options.kill):
        parser.error("--leader does not go with --port, --redis, --grow or --kill")
    if options.leader and (options.nodes != 3 or options.node != "1"):
        parser.error("--leader starts three nodes, and chooses the one that jobs talk to")
    if options.node == "forwarding" and (options.redis or options.nodes < 2):
        parser.error("--node forwarding needs a Kvorum cluster of two nodes or more")
    if options.node not in ("all", "forwarding", *map(str, range(1, options.nodes + 1))):
        parser.error(f"--node is one of 1 to {options.nodes}, forwarding, or all")
    return options


def servers(options: argparse.Namespace) -> Servers:
    if options.port:
        return Servers([options.port, *filter(None, [options.other_port])])
    if options.redis:
        return Redis()
    if options.leader:
        logs = CACHE / "logs" / f"leader-{options.leader}-nodes"
        return LeaderFaultCluster(options.kvorum, LEVELS[options.level], options.leader, logs)
    # With --grow or --recipes each job gets a cluster of its own, and this one says what it knows.
    return Kvorum(options.kvorum, 1 if options.grow else options.nodes, LEVELS[options.level])


def ports_of(under_test: Servers, node: str) -> tuple[int, int]:
    """The ports for a job and for its workers."""
    if isinstance(under_test, LeaderFaultCluster):
        spared = under_test.spared_port()
        return spared, spared
    if node == "forwarding":
        return under_test.forwarding_ports()
    ports = under_test.ports
    return ports[int(node) - 1], ports[int(node) % len(ports)]


def run_growing(job: Job, command: list[str], node: str, options: argparse.Namespace) -> bool:
    """Runs a job again and again while the members of a new cluster change."""
    logs = CACHE / "logs" / f"{job.name}-nodes"
    try:
        with GrowingCluster(options.kvorum, LEVELS[options.level], logs) as cluster:
            return cluster.run_through_changes(
                lambda phase: run(job, command, ports_of(cluster, node), cluster, options, phase)
            )
    except (OSError, RuntimeError, subprocess.TimeoutExpired) as why:
        print(f"FAIL  {job.name:26}        {why}", flush=True)
        return False


def run_recipe(job: Job, command: list[str], node: str, options: argparse.Namespace) -> bool:
    """Runs a job on a new cluster that has the keyspace of its recipe."""
    recipe = recipes.read_recipes()[job.name]
    try:
        with Kvorum(options.kvorum, options.nodes, LEVELS[options.level]) as cluster:
            recipes.create_keyspace(options.kvorum, cluster.ports[0], recipe)
            with recipes.written_keys(cluster.ports[0]) as keys:
                has_passed = run(job, command, ports_of(cluster, node), cluster, options)
            recipes.check_keys(recipe, keys)
            return has_passed
    except (OSError, RuntimeError) as why:
        print(f"FAIL  {job.name:26}        {why}", flush=True)
        return False


def run(
    job: Job,
    command: list[str],
    ports: tuple[int, int],
    under_test: Servers,
    options: argparse.Namespace,
    phase: str = "",
) -> bool:
    """Runs a job in a process group of its own, and prints its line."""
    under_test.empty()
    variables = {**os.environ, "JOB_OTHER_PORT": str(ports[1])}
    variables["JOB_ALL_PORTS"] = " ".join(map(str, under_test.ports))
    if options.tags:
        variables["JOB_TAGS"] = "1"
    faults = contextlib.nullcontext()
    if options.kill:
        variables["JOB_SECONDS"] = str(KILL_SECONDS)
        faults = killing(under_test)
    if options.leader:
        variables["JOB_SECONDS"] = str(JOB_SECONDS)
        faults = under_test.injecting_faults(spared=ports[0])
    path = CACHE / "logs" / f"{job.name}.log"
    path.parent.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with path.open("w") as log, faults:
        process = subprocess.Popen(
            [word.format(port=ports[0]) for word in command],
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            how = "" if process.wait(LONGEST) == 0 else f"exit {process.returncode}"
        except subprocess.TimeoutExpired:
            how = f"no end within {LONGEST:.0f} s"
        finally:
            # Nothing that a job started outlives it.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    took = time.monotonic() - began
    words = path.read_text(errors="replace").strip().splitlines() or ["it said nothing"]
    told = f"  {how}: {words[-1][:300]}" if how else ""
    if options.leader:
        phase = f"{options.leader} x{under_test.fault_count}"
        if under_test.failure:
            how = under_test.failure
            told += f"  {how}"
    during = f"  {phase}" if phase else ""
    print(f"{'FAIL ' if how else 'ok   '} {job.name:26}{took:5.1f} s{during}{told}", flush=True)
    return not how


@contextlib.contextmanager
def killing(cluster: Servers) -> Iterator[None]:
    """Kills node 1 and starts it again, over and over while the job sends its work."""
    assert isinstance(cluster, Kvorum)
    over = threading.Event()

    def go_on() -> None:
        end = time.monotonic() + KILL_SECONDS
        while not over.wait(ALIVE) and time.monotonic() < end:
            cluster.kill(1, DEAD)

    thread = threading.Thread(target=go_on)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


if __name__ == "__main__":
    sys.exit(main())
