"""What deletes and expiry leave behind: three nodes under load, and what they hold afterwards.

Run it by scripts/leftovers.sh. Every load begins with a new cluster. Memory and disk are those of each
node's process and folder, compared with the same nodes before anything was written. A row is printed
as it comes; the exit code is 1 if anything was left behind, came back or got lost.
"""

import argparse
import csv
import itertools
import os
import pathlib
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import threading
import time

from bench.client import await_text, try_call
from bench.servers import Kvorum, disk_bytes, stop_all

MIB = 1 << 20
# What is a tenth of next to nothing is not measured: an empty node takes some ten MiB.
SLACK_MIB = 16
CLIENTS = 8


class Wrong(Exception):
    """Something was left behind, came back or got lost."""


class Cluster:
    """Some nodes (N=3, W=2), and what they took when they were empty."""

    def __init__(self, options, nodes=3):
        self.servers = Kvorum("Kvorum", options.kvorum, options.kvorum_args, nodes).start()
        self.commands = [process.args for process in self.servers.processes]
        self.ports = self.servers.ports
        time.sleep(2)
        self.empty = self.takes()

    def folder(self, node):
        return self.servers.dir / str(node + 1)

    def takes(self):
        """Resident MiB and MiB on disk of each node."""
        pids = [process.pid for process in self.servers.processes]
        pages = [int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids]
        disks = [disk_bytes(self.folder(node)) / MIB for node in range(len(pids))]
        return [(rss * os.sysconf("SC_PAGE_SIZE") / MIB, disk) for rss, disk in zip(pages, disks)]

    def excess(self):
        """What each node takes more than when it was empty: MiB of memory, and of disk."""
        return [(m - m0, d - d0) for (m, d), (m0, d0) in zip(self.takes(), self.empty)]

    def is_empty(self):
        """Whether memory and disk are within a tenth of an empty cluster's."""
        bounds = [(m / 10 + SLACK_MIB, d / 10 + SLACK_MIB) for m, d in self.empty]
        return all(m <= mb and d <= db for (m, d), (mb, db) in zip(self.excess(), bounds))

    def sizes(self):
        return [int(try_call(port, "DBSIZE") or -1) for port in self.ports]

    def settle(self, seconds, keys=0):
        """Waits until nothing is left but so many keys; after how many seconds that was, or None."""
        began = time.monotonic()
        while time.monotonic() - began < seconds:
            if set(self.sizes()) == {keys} and self.is_empty():
                return time.monotonic() - began
            time.sleep(0.5)
        return None

    def end(self, node, by=signal.SIGKILL):
        self.servers.processes[node].send_signal(by)
        self.servers.processes[node].wait()

    def begin(self, node):
        log = open(self.servers.dir / f"again-{node}.log", "ab")
        command = self.commands[node]
        self.servers.processes[node] = subprocess.Popen(command, stdout=log, stderr=log)

    def stop(self):
        self.servers.stop()


class Rate:
    """Commands that the first node has done in each quarter of a second while the block runs."""

    def __init__(self, port):
        self.port, self.seen, self.is_over = port, [], threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def run(self):
        with socket.create_connection(("127.0.0.1", self.port)) as link:
            before, when = self.done(link), time.monotonic()
            while not self.is_over.wait(0.25):
                now, then = self.done(link), time.monotonic()
                self.seen.append((now - before) / (then - when))
                before, when = now, then

    def done(self, link):
        link.sendall(b"INFO stats\r\n")
        text = b""
        while not text.endswith(b"\r\n") or b"total_commands_processed" not in text:
            text += link.recv(1 << 16)
        return int(re.search(rb"total_commands_processed:(\d+)", text)[1])

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_over.set()
        self.thread.join()

    def least(self):
        """The slowest quarter of a second beside the median, without the first and the last."""
        inner = self.seen[1:-1] or [0.0]
        return min(inner), statistics.median(inner)


def pipe(port, commands, clients=CLIENTS, database=0, replies=None):
    """Sends commands (already encoded, in chunks) over some connections; their seconds, and errors."""
    chunks, errors = iter(commands), []
    lock, began = threading.Lock(), time.monotonic()

    def work():
        with socket.create_connection(("127.0.0.1", port)) as link:
            if database:
                link.sendall(encode("SELECT", database))
                link.recv(64)
            while True:
                with lock:
                    chunk = next(chunks, None)
                if chunk is None:
                    return
                count, encoded = chunk
                link.sendall(encoded)
                while count > 0:
                    got = link.recv(1 << 18)
                    if not got:
                        return errors.append("the connection was closed")
                    if b"-" in got and (wrong := re.search(rb"(?m)^-.*", got)):
                        errors.append(wrong[0].decode())
                    if replies is not None:
                        replies.append(got)
                    # Every reply here is one line.
                    count -= got.count(b"\n")

    threads = [threading.Thread(target=work) for _ in range(clients)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    return time.monotonic() - began, errors


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)


def each_key(count, *words, at_once=500):
    """A command for every number below `count`, which stands where a word says `KEY`, in chunks."""
    line = encode(*(word.replace("KEY", "key:" + "#" * 12) for word in words))
    line = line.replace(b"#" * 12, b"%012d")
    for first in range(0, count, at_once):
        numbers = range(first, min(first + at_once, count))
        yield len(numbers), b"".join([line % number for number in numbers])


def elements(count, head, element, at_once=100):
    """Commands on collections of a million elements, each with some of them."""
    for first in range(0, count, at_once):
        some = range(first, min(first + at_once, count))
        words = itertools.chain.from_iterable(element(number) for number in some)
        yield 1, encode(head, f"large:{first // 1_000_000}", *words)


def row(*cells):
    print("| " + " | ".join(str(cell) for cell in cells) + " |", flush=True)


def head(*cells):
    print()
    row(*cells)
    print("|---" * len(cells) + "|", flush=True)


def sizes(pairs):
    """The most that any node takes more than when it was empty: memory, disk."""
    return [f"{max(pair[nth] for pair in pairs):.0f}" for nth in (0, 1)]


# ---- what was written goes -----------------------------------------------------------------------


def benchmark(cluster, count, *command):
    """redis-benchmark -P 64 -c 50: its rate, p99 in ms, and the slowest quarter of a second to the median."""
    errors = errors_of(cluster)
    words = ["redis-benchmark", "-p", str(cluster.ports[0]), "-c", "50", "-P", "64", "-n", str(count)]
    with Rate(cluster.ports[0]) as rate:
        run = subprocess.run([*words, "-r", "2000000000", "--csv", *command], capture_output=True, text=True)
    lines = list(csv.reader(run.stdout.splitlines()))
    if run.returncode or len(lines) < 2:
        raise Wrong(f"redis-benchmark failed: {run.stdout}{run.stderr}")
    figures = dict(zip(lines[0], lines[-1]))
    least, median = rate.least()
    return float(figures["rps"]), float(figures["p99_latency_ms"]), least / (median or 1), errors_of(cluster) - errors


def errors_of(cluster):
    info = try_call(cluster.ports[0], "INFO", "stats")
    return int(re.search(r"total_error_replies:(\d+)", info)[1])


def expiry(options):
    """Keys that live for two seconds, beside the same load without an end; then FLUSHALL of that."""
    count = options.keys
    head("load", "req/s", "slowest 1/4 s to median", "p99 ms", "errors", "all back after s", "keys", "MiB of memory", "MiB on disk")
    fine, p99s = True, []
    for name, words in (("without an end", []), ("PX 2000", ["PX", "2000"])):
        cluster = Cluster(options)
        rps, p99, steady, errors = benchmark(cluster, count, "SET", "key:__rand_int__", "x" * 64, *words)
        p99s.append(p99)
        cells = [f"SET, {name}", f"{rps:,.0f}", f"{steady:.2f}", f"{p99:.1f}", errors]
        if words:
            settled = cluster.settle(options.patience)
            row(*cells, shown(settled), cluster.sizes(), *sizes(cluster.excess()))
            fine = fine and settled is not None and steady > 0.5 and p99 < 5 * p99s[0] and not errors
        else:
            row(*cells, "-", cluster.sizes(), *sizes(cluster.excess()))
            began = time.monotonic()
            reply = try_call(cluster.ports[0], "FLUSHALL")
            took = time.monotonic() - began
            settled = cluster.settle(options.patience)
            row(f"FLUSHALL: {reply} in {took:.2f} s", "", "", "", "", shown(settled), cluster.sizes(), *sizes(cluster.excess()))
            fine = fine and reply == "OK" and settled is not None
        cluster.stop()
    return fine


def shown(seconds):
    return "never" if seconds is None else f"{seconds:.1f}"


def deletes(options):
    """Keys and elements of large collections, written and then removed one by one."""
    count = options.keys
    fields = lambda number: (f"field:{number:012}",)
    pairs = lambda number: (f"field:{number:012}", "x" * 16)
    scored = lambda number: (number, f"field:{number:012}")
    pops = ((1, encode("LPOP", f"large:{nth // 10_000}", 100)) for nth in range(count // 100))
    loads = {
        "DEL": (each_key(count, "SET", "KEY", "x" * 64), each_key(count, "DEL", "KEY")),
        "HDEL": (elements(count, "HSET", pairs), elements(count, "HDEL", fields)),
        "SREM": (elements(count, "SADD", fields), elements(count, "SREM", fields)),
        "ZREM": (elements(count, "ZADD", scored), elements(count, "ZREM", fields)),
        "LPOP": (elements(count, "RPUSH", fields), pops),
    }
    head("load", "filled in s", "MiB of memory then", "MiB on disk then", "removed in s", "errors", "all back after s", "keys", "MiB of memory", "MiB on disk")
    fine = True
    for name, (filling, removing) in loads.items():
        if options.only and name not in options.only:
            continue
        cluster = Cluster(options)
        took, errors = pipe(cluster.ports[0], filling)
        full = sizes(cluster.excess())
        gone, more = pipe(cluster.ports[0], removing)
        errors += more
        settled = cluster.settle(options.patience)
        row(name, f"{took:.0f}", *full, f"{gone:.0f}", errors[:1] or 0, shown(settled), cluster.sizes(), *sizes(cluster.excess()))
        fine = fine and settled is not None and not errors
        cluster.stop()
    return fine


# ---- one node is away ----------------------------------------------------------------------------


def tear(folder):
    """The machine was restarted, and the last of the log is gone with it."""
    life = folder / "life"
    life.write_text(re.sub(r"(?m)^machine .*$", "machine another", life.read_text()))
    newest = max((folder / "log").rglob("*.seg"), key=lambda path: path.stat().st_mtime)
    bytes_ = newest.read_bytes()
    end = len(bytes_.rstrip(b"\0"))
    with open(newest, "r+b") as file:
        file.seek(max(end - (1 << 20), end // 2))
        file.write(bytes(end - file.tell()))


def away(options):
    """The third node misses deletes, expiry and FLUSHDB, and comes back as it was, torn or empty."""
    count = max(options.keys // 10, 1_000)
    head("it comes back", "up after s", "came back", "lost", "all back after s", "keys", "MiB of memory", "MiB on disk")
    fine = True
    for state in ("with its old data", "with a torn log", "with an empty disk"):
        cluster = Cluster(options)
        port = cluster.ports[0]
        pipe(port, each_key(count // 10, "SET", "live:KEY", "x" * 64))
        time.sleep(5)
        cluster.empty = cluster.takes()
        pipe(port, each_key(count, "SET", "gone:KEY", "x" * 64))
        pipe(port, each_key(count, "SET", "flushed:KEY", "x" * 64), database=1)
        cluster.end(2)
        errors = []
        for load in (each_key(count, "DEL", "gone:KEY"), each_key(count, "SET", "short:KEY", "x" * 64, "PX", "2000")):
            errors += pipe(port, load)[1]
        errors += pipe(port, [(1, encode("FLUSHDB"))], clients=1, database=1)[1]
        if state == "with a torn log":
            tear(cluster.folder(2))
        if state == "with an empty disk":
            shutil.rmtree(cluster.folder(2))
        began = time.monotonic()
        cluster.begin(2)
        await_text(port, "member_n3:state=up", "INFO", "replication", seconds=300)
        up = time.monotonic() - began
        settled = cluster.settle(options.patience, count // 10)
        cells = [cluster.sizes(), *sizes(cluster.excess())]
        # Alone it can only answer what it holds itself.
        cluster.end(0), cluster.end(1)
        for gone in ("n1", "n2"):
            await_text(cluster.ports[2], f"member_{gone}:state=down", "INFO", "replication", seconds=60)
        back, lost = held(cluster.ports[2], count, "gone:KEY"), count // 10 - held(cluster.ports[2], count // 10, "live:KEY")
        back += held(cluster.ports[2], count, "flushed:KEY", database=1)
        row(state, f"{up:.1f}", back, lost, shown(settled), *cells)
        fine = fine and settled is not None and not back and not lost and not errors
        if errors:
            print(f"{len(errors)} errors, such as {errors[0]}")
        cluster.stop()
    return fine


def held(port, count, key, database=0):
    """How many of these keys a node that is alone holds."""
    await_text(port, "cluster_state:ok", "CLUSTER", "INFO", seconds=60)
    found = []
    _, errors = pipe(port, each_key(count, "EXISTS", key), database=database, replies=found)
    if errors:
        raise Wrong(f"reads of {key} failed: {errors[0]}")
    return sum(reply.count(b":1\r\n") for reply in found)


# ---- for long ------------------------------------------------------------------------------------


def sessions(options):
    """A session store: a million an hour that live for twenty minutes, so many times as fast."""
    hours, speed = options.hours, options.speed
    rate, life_ms, hour = 1_000_000 / 3600 * speed, 1_200_000 / speed, 3600 / speed
    print(f"\n{rate:,.0f} sessions a second live for {life_ms / 1000:.1f} s on average; an hour takes {hour:.0f} s")
    head("hour", "keys", "MiB of memory", "MiB on disk", "errors")
    cluster, number, most, errors = Cluster(options), itertools.count(), [], []
    line = encode("SET", "session:" + "#" * 12, "x" * 200, "PX", "%%%").replace(b"$3\r\n%%%", b"%s").replace(b"#" * 12, b"%012d")
    began = time.monotonic()

    def chunks(until):
        while (now := time.monotonic()) < until:
            due = int((now - began) * rate)
            some = list(itertools.islice(number, max(due - chunks.sent, 0)))
            chunks.sent += len(some)
            for first in range(0, len(some), 500):
                part = some[first : first + 500]
                # Lives are spread evenly from next to nothing to twice the mean.
                ends = (b"%d" % (1 + (n * 7919) % int(2 * life_ms)) for n in part)
                yield len(part), b"".join([line % (n, b"$%d\r\n%s" % (len(e), e)) for n, e in zip(part, ends)])
            time.sleep(0.01)

    chunks.sent = 0
    for nth in range(1, hours + 1):
        errors += pipe(cluster.ports[0], chunks(began + nth * hour), clients=2)[1]
        excess = cluster.excess()
        most.append([max(pair[at] for pair in excess) for at in (0, 1)])
        row(nth, cluster.sizes(), *sizes(excess), len(errors))
    settled = cluster.settle(options.patience)
    row("afterwards", cluster.sizes(), *sizes(cluster.excess()), f"all back after {shown(settled)} s")
    cluster.stop()
    # Flat: what the second half takes at most is what the hours from the second on took.
    half = len(most) // 2
    first, later = (max(m for m, _ in part) for part in (most[1 : half + 1], most[half:]))
    return settled is not None and not errors and later <= first * 1.1 + SLACK_MIB


# ---- what rounds cost ----------------------------------------------------------------------------


def rounds(options):
    """CPU and traffic of idle nodes, and of a thousand writes a second with and without deletes."""
    head("nodes", "load", "CPU ms a second and node", "KB a second and node between nodes")
    for nodes in (3, 30):
        cluster = Cluster(options, nodes)
        time.sleep(15)
        for name, words in (("idle", None), ("1,000 SET a second", ["SET", "SET"]), ("500 SET and 500 DEL", ["SET", "DEL"])):
            cpu, sent, began = cluster.servers.cpu_seconds(), traffic(cluster), time.monotonic()
            while (passed := time.monotonic() - began) < options.seconds:
                if words:
                    turn = int(passed * 10) % 1_000
                    for word in words:
                        value = ["x"] if word == "SET" else []
                        pipe(cluster.ports[0], each_key(50, word, f"{turn}:KEY", *value), clients=1)
                time.sleep(max(0.0, 0.1 - (time.monotonic() - began - passed)))
            seconds = time.monotonic() - began
            busy = (cluster.servers.cpu_seconds() - cpu) / seconds / nodes * 1_000
            row(nodes, name, f"{busy:.1f}", f"{(traffic(cluster) - sent) / seconds / nodes / 1_000:.2f}")
        cluster.stop()
    return True


def traffic(cluster):
    infos = [try_call(port, "INFO", "peers") for port in cluster.ports]
    return sum(int(sent) for info in infos for sent in re.findall(r"bytes_out=(\d+)", info))


def main():
    sections = {"expiry": expiry, "deletes": deletes, "away": away, "sessions": sessions, "rounds": rounds}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"of {', '.join(sections)}; all without")
    parser.add_argument("--keys", type=int, default=10_000_000, help="keys or elements of each load")
    parser.add_argument("--only", nargs="*", choices="DEL HDEL SREM ZREM LPOP".split(), help="of the deletes")
    parser.add_argument("--patience", type=int, default=30, help="seconds in which all must be given back")
    parser.add_argument("--hours", type=int, default=24, help="of the session store")
    parser.add_argument("--speed", type=int, default=120, help="how many times as fast it runs")
    parser.add_argument("--seconds", type=int, default=20, help="how long each cost of rounds is measured")
    parser.add_argument("--kvorum", default="target/release/kvorum")
    parser.add_argument("--kvorum-args", default="", help="more flags for each node")
    options = parser.parse_args()
    wanted = options.sections or list(sections)
    if unknown := set(wanted) - set(sections):
        parser.error(f"no section {unknown.pop()!r}; there are {', '.join(sections)}")
    wrong = [name for name in wanted if not sections[name](options)]
    print(f"\nleftovers: {', '.join(wrong) + ' fell short' if wrong else 'nothing was left behind'}")
    return 1 if wrong else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    finally:
        stop_all()
