"""Measures level `linear` on three nodes: failover, throughput, latency, and writes against etcd.

Run it by scripts/bench_linear.sh. As in bench.py, contestants take turns and figures are medians
over rounds. A warm-up run sizes each round, so the duration hardly depends on the disk's speed.
"""

import argparse
import asyncio
import csv
import functools
import json
import os
import pathlib
import random
import shlex
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

import bench
from bench import CLIENTS, DATA, KEYSPACE, SIZE, progress, ratio, shown, table
from bench_units import LIMITER
from chaos import resp
from jobs.leadership import await_leader, await_stable, until
from jobs.servers import ask, linear_group

QUICK_SECONDS_MAX = 175
CHILD_SECONDS_MAX = 60
FAILOVER_SECONDS_MAX = 20
PROBE_INTERVAL_SECONDS = 0.01
ETCD_CLIENTS = 64
FSYNC_POLICIES = ("always", "everysec")

# Program: the Debian package that has it.
REDIS_TOOLS = {"redis-benchmark": "redis-tools"}
ETCD_TOOLS = {"etcd": "etcd-server", "etcdctl": "etcd-client", "h2load": "nghttp2-client"}

SET = ["SET", "key:__rand_int__", DATA]
GET = ["GET", "key:__rand_int__"]
# On a single list, the work of `eventual` replicas can grow with the list's length, which would
# flatter the ratio.
LISTS = 1000


def run(command: Sequence[str]) -> str:
    """Returns a child's output. The timeout matters: redis-benchmark spins on a dead port."""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=CHILD_SECONDS_MAX,
        )
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"no end within {CHILD_SECONDS_MAX} s: {shlex.join(command)}") from None
    if done.returncode:
        raise RuntimeError(f"{shlex.join(command)} failed: {done.stdout[-500:]}{done.stderr}")
    return done.stdout


def require_running(servers: bench.Servers) -> None:
    for index, process in enumerate(servers.processes):
        if process.poll() is not None:
            output = (servers.dir / f"{index}.log").read_text(errors="replace")
            sys.exit(f"bench_linear: a node of {servers.name} exited:\n{output[-2000:]}")


class Cluster(bench.Servers):
    """Three Kvorum nodes. Clients go to `ports[0]`; `node_ports` is in the order of `processes`."""

    def __init__(self, options: argparse.Namespace, level: str, fsync: str) -> None:
        super().__init__(f"{level}, fsync {fsync}", options.dir)
        self.clients_at = options.clients_at
        self.node_ports: list[int] = bench.free_ports(3)
        nodes = list(enumerate(self.node_ports, 1))
        flags = {
            "linear": ["--level", "linear", "--linear-fsync", fsync],
            "eventual": ["--r", "1", "--w", "2", "--appendfsync", fsync],
            "quorum": ["--r", "2", "--w", "2", "--appendfsync", fsync],
        }[level]
        flags += ["--members", ",".join(f"{node}=127.0.0.1:{port}" for node, port in nodes)]
        flags += ["--secret", "a secret of the bench", *shlex.split(options.kvorum_args)]
        for node, _ in nodes:
            own = ["--node-id", str(node), "--data-dir", str(self.dir / str(node))]
            self.spawn([options.kvorum, "server", *own, *flags])
        until("the nodes start", self.has_started)
        await_stable(self.node_ports)
        if level == "linear" and not linear_group(self.node_ports[0]):
            raise RuntimeError("the nodes run with --level linear, but INFO shows no group")
        self.place_clients()

    def has_started(self) -> bool:
        require_running(self)
        return all("PONG" in ask(port, "PING") for port in self.node_ports)

    def place_clients(self) -> None:
        leader = await_leader(self.node_ports)
        followers = [port for port in self.node_ports if port != leader]
        self.ports = [leader if self.clients_at == "leader" else followers[0]]

    def cpu_seconds(self) -> float:
        """Reads the processes' CPU clocks: the 10 ms ticks of /proc are coarse for short rounds."""
        # The id that clock_getcpuclockid(3) returns on Linux.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)

    def term(self) -> int:
        return int(linear_group(self.ports[0]).get("term", 0))

    def restart(self, index: int) -> None:
        with (self.dir / f"{index}.log").open("ab") as log:
            self.processes[index] = subprocess.Popen(
                self.processes[index].args, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def call(self, *command: str) -> str:
        reply = ask(self.ports[0], *command)
        if not reply or reply.startswith("-"):
            raise RuntimeError(f"{command[0]} on {self.name}: {reply.strip() or 'no reply'}")
        return reply

    def benchmark(
        self, words: Sequence[str], clients: int, pipeline: int, requests: int
    ) -> dict[str, float]:
        """The columns of redis-benchmark's report. It fails at the first error reply."""
        command = ["redis-benchmark", "-p", str(self.ports[0]), "-c", str(clients), "--csv"]
        keys = LISTS if words[0] == "LPUSH" else KEYSPACE
        command += ["-P", str(pipeline), "-n", str(requests), "-r", str(keys), *words]
        heads, values = csv.reader(run(command).splitlines()[-2:])
        return dict(zip(heads[1:], map(float, values[1:]), strict=True))

    def rate(self, words: Sequence[str], clients: int, pipeline: int, requests: int) -> float:
        return self.benchmark(words, clients, pipeline, requests)["rps"]


def round_size(load: Callable[[int], float], batch: int, seconds: float) -> int:
    """Warms up, and returns the number of requests, in whole batches, that take about so long."""
    return batch * max(round(load(batch * 20) * seconds / batch), 10)


async def time_failover(port: int, inject_fault: Callable[[], None]) -> tuple[float, float]:
    """Seconds from a fault to the first acknowledged write: of any client, and of a serial one.

    A write that was forwarded to a silent leader may wait longer than the election takes. The
    serial client pays for that; probes, each on a new connection, show when service resumes.
    """
    acknowledged: list[float] = []

    async def write(client: resp.Client) -> bool:
        try:
            reply = await client.call("SET", "failover", DATA)
        except (resp.NotSent, resp.Lost):
            return False
        if reply == "OK":
            acknowledged.append(time.monotonic())
        return bool(reply == "OK")

    async def probe() -> None:
        client = resp.Client("127.0.0.1", port)
        await write(client)
        client.close()

    async def send_probes() -> None:
        async with asyncio.TaskGroup() as probes:
            while not acknowledged:
                probes.create_task(probe())
                await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    serial = resp.Client("127.0.0.1", port)
    if not await write(serial):
        raise RuntimeError("a write through a follower failed before the fault")
    acknowledged.clear()
    # The fault must not be in step with the heartbeats.
    await asyncio.sleep(random.uniform(0, 0.1))
    began = time.monotonic()
    inject_fault()
    probing = asyncio.create_task(send_probes())
    try:
        async with asyncio.timeout(FAILOVER_SECONDS_MAX):
            while not await write(serial):
                await asyncio.sleep(PROBE_INTERVAL_SECONDS)
    except TimeoutError:
        raise TimeoutError(f"no write succeeded within {FAILOVER_SECONDS_MAX} s") from None
    finally:
        probing.cancel()
        serial.close()
    return acknowledged[0] - began, acknowledged[-1] - began


def signal_and_wait(pid: int, number: signal.Signals) -> None:
    """Returns once the process can answer no further write."""
    os.kill(pid, number)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)


def failover(options: argparse.Namespace, out: list[str]) -> None:
    trials = options.trials or (5 if options.quick else 21)
    out.append(f"""## Failover

Seconds from the signal to the leader until a write through another node is acknowledged, in
{trials} trials. "Any client" sends a new write every {PROBE_INTERVAL_SECONDS * 1000:.0f} ms; the
serial client waits for each reply and then retries.
""")
    cluster, rows = Cluster(options, options.level, "always"), []
    for name, number in (("kill -9", signal.SIGKILL), ("SIGSTOP", signal.SIGSTOP)):
        times = []
        for trial in range(trials):
            leader = await_leader(cluster.node_ports)
            follower = [port for port in cluster.node_ports if port != leader][trial % 2]
            index = cluster.node_ports.index(leader)
            process = cluster.processes[index]
            fault = functools.partial(signal_and_wait, process.pid, number)
            times.append(asyncio.run(time_failover(follower, fault)))
            if number == signal.SIGKILL:
                process.wait()
                cluster.restart(index)
            else:
                process.send_signal(signal.SIGCONT)
            await_stable(cluster.node_ports)
        row = [name]
        for seconds in zip(*times, strict=True):
            row += [f"{statistics.median(seconds):.2f}", f"{min(seconds):.2f}–{max(seconds):.2f}"]
        rows.append(row)
        progress(row)
    cluster.stop()
    table(out, ["fault", "any client, median", "range", "serial client, median", "range"], rows)


def compare_load(
    options: argparse.Namespace, pair: Sequence[Cluster], words: Sequence[str], pipeline: int
) -> list[str]:
    """The figures of one table row. Both clusters get the same number of requests."""
    loads = [functools.partial(cluster.rate, words, CLIENTS, pipeline) for cluster in pair]
    seconds = 0.3 if options.quick else 2.0
    requests = min(round_size(load, CLIENTS * pipeline, seconds) for load in loads)

    def prepare(cluster: Cluster) -> None:
        cluster.place_clients()
        if words[0] == "LPUSH":
            cluster.call("DEL", *(f"list:{number:012}" for number in range(LISTS)))

    contestants = {
        index: (cluster, functools.partial(load, requests))
        for index, (cluster, load) in enumerate(zip(pair, loads, strict=True))
    }
    ours, theirs = bench.compare(options, requests, contestants, prepare).values()
    row = [ratio(ours.per_cpu, theirs.per_cpu), shown(ours.per_cpu), shown(theirs.per_cpu)]
    return row + [ratio(ours.rps, theirs.rps), shown(ours.rps), shown(theirs.rps)]


def start_levels(options: argparse.Namespace, fsync: str, keys: int) -> list[Cluster]:
    """The measured level, its baseline for writes and that for reads, all with the same keys."""
    clusters = [Cluster(options, level, fsync) for level in (options.level, "eventual", "quorum")]
    for cluster in clusters:
        bench.fill(cluster, keys, bench.random_value)
    return clusters


def throughput(options: argparse.Namespace, out: list[str]) -> None:
    out.append(f"""## Throughput

`{options.level}` against a baseline under the same fsync policy: `eventual` (W=2) for writes,
`quorum` (R=2) for GET. {CLIENTS} clients at the {options.clients_at}, {SIZE}-byte values,
{KEYSPACE:,} keys, {LISTS:,} lists. CPU time is that of all nodes. The script is a rate limiter.
""")
    rows, elections = [], 0
    for fsync in options.fsync:
        ours, eventual, quorum = start_levels(options, fsync, KEYSPACE)
        first_term = ours.term()
        for cluster in (ours, eventual):
            sha = cluster.call("SCRIPT", "LOAD", LIMITER).split()[1]
        loads = {
            # First, while both clusters have seen the same writes.
            "GET": (quorum, GET),
            "SET": (eventual, SET),
            "INCR": (eventual, ["INCR", "counter:__rand_int__"]),
            "LPUSH": (eventual, ["LPUSH", "list:__rand_int__", DATA]),
            "script": (eventual, ["EVALSHA", sha, "1", "limit:__rand_int__", "60", "100"]),
        }
        for name, (baseline, words) in loads.items():
            for pipeline in (1, 16):
                figures = compare_load(options, (ours, baseline), words, pipeline)
                rows.append([f"{name} -P {pipeline}, {fsync}", *figures])
                progress(rows[-1])
        elections += ours.term() - first_term
        bench.stop_all()
    heads = ["load", "ratio", "req/CPU s", "baseline", "ratio", "req/s", "baseline"]
    table(out, heads, rows)
    out.append(f"Elections under load: {elections}.\n")


def latency(options: argparse.Namespace, out: list[str]) -> None:
    out.append(f"""## Latency

One client at the {options.clients_at}, in microseconds. The baseline is `eventual` (W=2) for SET
and `quorum` (R=2) for GET.
""")
    rows = []
    for fsync in options.fsync:
        ours, eventual, quorum = start_levels(options, fsync, 1)
        key = f"key:{0:012}"
        for words, baseline in ((["GET", key], quorum), (["SET", key, DATA], eventual)):
            load = functools.partial(ours.rate, words, 1, 1)
            requests = round_size(load, 10, 0.25 if options.quick else 1.0)
            rounds = [
                [cluster.benchmark(words, 1, 1, requests) for cluster in (ours, baseline)]
                for _ in range(options.rounds)
            ]
            row = [f"{words[0]}, {fsync}"]
            for column in ("p50_latency_ms", "p99_latency_ms"):
                for reports in zip(*rounds, strict=True):
                    row.append(shown([1000 * report[column] for report in reports]))
            rows.append(row)
            progress(row)
        bench.stop_all()
    table(out, ["load", "median", "baseline", "99th percentile", "baseline"], rows)


class Etcd(bench.Servers):
    """Three etcd members with default settings, which fsync before they acknowledge."""

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__("etcd", options.dir)
        self.clients_at = options.clients_at
        ports = bench.free_ports(3)
        self.urls = [f"http://127.0.0.1:{port}" for port in ports]
        peers = {f"e{port}": f"http://127.0.0.1:{port + 10_000}" for port in ports}
        members = ",".join(f"{name}={peer}" for name, peer in peers.items())
        for (name, peer), url in zip(peers.items(), self.urls, strict=True):
            command = ["etcd", "--name", name, "--data-dir", str(self.dir / name)]
            command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            command += ["--listen-client-urls", url, "--advertise-client-urls", url]
            self.spawn([*command, "--initial-cluster", members])
        # A gRPC frame with PutRequest{key: "k", value: DATA}. Both lengths fit in one byte.
        message = b"\x0a\x01k\x12" + bytes([len(DATA)]) + DATA.encode()
        self.request_file = self.dir / "put.bin"
        self.request_file.write_bytes(b"\0" + len(message).to_bytes(4, "big") + message)
        self.url = ""
        self.place_clients()

    def etcdctl(self, urls: Sequence[str], *words: str) -> str:
        return run(["etcdctl", "--endpoints", ",".join(urls), "--write-out", "json", *words])

    def place_clients(self) -> None:
        def has_leader() -> bool:
            require_running(self)
            is_leader = {
                member["Endpoint"]: member["Status"].get("leader")
                == member["Status"]["header"]["member_id"]
                for member in json.loads(self.etcdctl(self.urls, "endpoint", "status"))
            }
            choose = max if self.clients_at == "leader" else min
            self.url = choose(is_leader, key=lambda url: is_leader[url])
            return any(is_leader.values())

        until("etcd elects a leader", has_leader)

    def key_version(self) -> int:
        found = json.loads(self.etcdctl([self.url], "get", "k")).get("kvs")
        return int(found[0]["version"]) if found else 0

    def rate(self, requests: int) -> float:
        before = self.key_version()
        command = ["h2load", "-n", str(requests), "-c", str(ETCD_CLIENTS), "-m", "1"]
        command += ["-d", str(self.request_file), "-H", "content-type: application/grpc"]
        report = run([*command, "-H", "te: trailers", f"{self.url}/etcdserverpb.KV/Put"])
        # gRPC errors have HTTP status 200 too, so h2load counts them as successes.
        written = self.key_version() - before
        if written != requests:
            raise RuntimeError(f"etcd applied {written} of {requests} writes:\n{report}")
        return float(report.partition("finished in")[2].split()[1])


def against_etcd(options: argparse.Namespace, out: list[str]) -> None:
    version = run(["etcd", "--version"]).split()[2]
    out.append(f"""## Writes against etcd {version}

{ETCD_CLIENTS} clients at the {options.clients_at} write {SIZE} bytes to one key, without
pipelining. Both have three nodes and fsync before they acknowledge. The load generators are
redis-benchmark and h2load.
""")
    kvorum, etcd = Cluster(options, options.level, "always"), Etcd(options)
    loads: dict[Cluster | Etcd, Callable[[int], float]] = {
        kvorum: functools.partial(kvorum.rate, ["SET", "k", DATA], ETCD_CLIENTS, 1),
        etcd: etcd.rate,
    }
    seconds = 1.5 if options.quick else 5.0
    sizes = {servers: round_size(load, ETCD_CLIENTS, seconds) for servers, load in loads.items()}
    figures = {servers: bench.Figures() for servers in loads}
    for _ in range(options.rounds):
        for servers, load in loads.items():
            servers.place_clients()
            figures[servers].round(servers, sizes[servers], functools.partial(load, sizes[servers]))
    ours, theirs = figures.values()
    rows = [
        [name, ratio(mine, other), shown(mine), shown(other)]
        for name, mine, other in (
            ("writes/s", ours.rps, theirs.rps),
            ("writes/CPU s", ours.per_cpu, theirs.per_cpu),
        )
    ]
    progress(rows[0])
    bench.stop_all()
    table(out, ["", "ratio", f"Kvorum `{options.level}`", "etcd"], rows)


PARTS = {"failover": failover, "throughput": throughput, "latency": latency, "etcd": against_etcd}


def add_list_option(parser: argparse.ArgumentParser, flag: str, choices: Sequence[str]) -> None:
    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(choices):
            raise argparse.ArgumentTypeError(f"{sorted(unknown)} is not among {','.join(choices)}")
        return text.split(",")

    description = f"some of {','.join(choices)} (default: all)"
    parser.add_argument(flag, type=parse, default=list(choices), metavar="LIST", help=description)


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench_linear.sh", description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("--binary", "--kvorum", dest="kvorum", default="target/release/kvorum", metavar="FILE",
        help="the binary to measure (default: a release build of this tree)")
    add("--quick", action="store_true", help="short rounds; ends within three minutes")
    add_list_option(parser, "--only", list(PARTS))
    add_list_option(parser, "--fsync", FSYNC_POLICIES)
    add("--rounds", type=positive, help="rounds of each load (default: 5, quick: 3)")
    add("--trials", type=positive, help="failovers of each kind (default: 21, quick: 5)")
    add("--clients-at", choices=("leader", "follower"), default="leader",
        help="where all clients connect; the coordinator counts as a leader (default: leader)")
    add("--level", choices=("linear", "eventual", "quorum"), default="linear",
        help="the level to measure; a baseline against itself shows the noise (default: linear)")
    add("--dir", type=pathlib.Path, default="target",
        help="where the nodes keep their data; its disk decides the fsync time (default: target)")
    add("--kvorum-args", default="", metavar="ARGS", help="more arguments for `kvorum server`")
    add("--output", metavar="FILE", help="a file for the tables as well")
    options: argparse.Namespace = bench.parse(parser)
    return options


def require_programs(options: argparse.Namespace) -> None:
    if not shutil.which(options.kvorum):
        sys.exit(f"bench_linear: {options.kvorum} is not an executable; name one with --binary")
    tools = REDIS_TOOLS | (ETCD_TOOLS if "etcd" in options.only else {})
    if missing := [program for program in tools if not shutil.which(program)]:
        packages = " ".join(tools[program] for program in missing)
        message = f"bench_linear: missing: {', '.join(missing)}. On Debian: apt install {packages}"
        if set(missing) <= set(ETCD_TOOLS):
            message += "\nOr leave etcd out: --only failover,throughput,latency"
        sys.exit(message)


def main() -> None:
    options = arguments()
    require_programs(options)
    options.dir.mkdir(parents=True, exist_ok=True)
    socket.setdefaulttimeout(CHILD_SECONDS_MAX)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if options.quick:
        overdue = f"bench_linear: --quick stops after {QUICK_SECONDS_MAX} s; try --only"
        signal.signal(signal.SIGALRM, lambda *_: sys.exit(overdue))
        signal.alarm(QUICK_SECONDS_MAX)
    out = [bench.headline(options, f"Level `{options.level}` on three nodes")]
    try:
        for name in options.only:
            section: list[str] = []
            PARTS[name](options, section)
            out += section
    except (OSError, RuntimeError) as error:
        sys.exit(f"bench_linear: {error}")
    finally:
        signal.alarm(0)
        bench.stop_all()
        # The parts that were completed are worth having after a failure too.
        if out[1:]:
            bench.publish(options, out)


if __name__ == "__main__":
    main()
