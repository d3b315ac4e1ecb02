"""Records what the jobs of scripts/jobs.sh send, as loads that many clients can replay at once.

A recording has the data commands of all of a job's connections in the order of their arrival, and
the scripts that they use. A replay cannot wait as the program did, so blocking pops become their
non-blocking forms.
"""

import codecs
import pathlib
import re
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator

from bench.client import Client, Command, call
from bench.generators import LOAD_SECONDS_MAX, run
from bench.measure import Rows, progress
from bench.options import Options
from bench.replay import Load, Operation, beside_valkey, replay
from bench.servers import AOF_WITHOUT_REWRITE, Servers, kvorum, peer

# The job that runs each program.
JOBS = {
    "Sidekiq": "sidekiq",
    "Celery": "celery-results",
    "RQ": "rq",
    "Laravel": "laravel-phpredis",
    "Django's cache": "django-redis",
    "sessions": "express-session",
    "rate limiters": "limits",
}

# Commands about the connection or the server, those that would disturb the other clients of the
# replay, and streams.
LEFT_OUT = re.compile(
    rb"AUTH|CLIENT|COMMAND|CONFIG|ECHO|FLUSH\w+|HELLO|INFO|PING|QUIT|SELECT|\w*SUBSCRIBE|X\w+"
)

LEVELS = {
    "linear": "--level linear",
    "linear everysec": "--level linear --linear-fsync everysec",
    "eventual": "",
}

MONITOR_LINE = re.compile(rb'\+[\d.]+ \[\d+ (\S+)\] (".*")\r\n')
QUOTED = re.compile(rb'"((?:[^"\\]|\\.)*)"')
END = b"end of the recording"


def record(job: str, servers: Servers) -> bytes:
    """Runs a job, and returns the output of MONITOR."""
    lines: list[bytes] = []

    def read() -> None:
        while END not in (line := monitor.input.readline() or END):
            lines.append(line)

    with servers, Client(servers.port, LOAD_SECONDS_MAX) as monitor:
        monitor.call("MONITOR")
        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        try:
            run(servers, sys.executable, f"scripts/jobs.py --port {servers.port} --flush {job}")
        finally:
            call(servers.port, "ECHO", END)
            reader.join()
    return b"".join(lines)


def commands_of(output: bytes) -> Iterator[tuple[bytes, list[bytes]]]:
    """The connection and the words of each command that a client sent."""
    for client, quoted in MONITOR_LINE.findall(output):
        words = [codecs.escape_decode(word)[0] for word in QUOTED.findall(quoted)]
        words[0] = words[0].upper()
        if client != b"lua" and not LEFT_OUT.fullmatch(words[0]):
            yield client, words


def without_blocking(words: list[bytes]) -> list[bytes]:
    name, arguments = words[0], words[1:-1]
    if name in (b"BLPOP", b"BRPOP"):
        side = b"LEFT" if name == b"BLPOP" else b"RIGHT"
        return [b"LMPOP", b"%d" % len(arguments), *arguments, side]
    return [name[1:], *arguments] if name in (b"BLMOVE", b"BRPOPLPUSH") else words


def load_of(name: str, path: pathlib.Path) -> Load:
    """An operation is one command, or one transaction from its WATCH to its end."""
    operations: list[Operation] = []
    scripts: dict[bytes, Command] = {}
    watches: dict[bytes, list[Command]] = defaultdict(list)
    transactions: dict[bytes, list[Command]] = {}
    for client, words in commands_of(path.read_bytes()):
        if words[0] == b"EVAL" or words[0] == b"SCRIPT" and words[1].upper() == b"LOAD":
            text = words[1 if words[0] == b"EVAL" else 2]
            scripts[text] = ["SCRIPT", "LOAD", text]
        if words[0] == b"WATCH":
            watches[client].append(words)
        elif words[0] == b"MULTI":
            transactions[client] = [*watches.pop(client, []), words]
        elif client in transactions:
            transactions[client].append(words)
            if words[0] in (b"EXEC", b"DISCARD"):
                operations.append(transactions.pop(client))
        elif words[0] == b"UNWATCH":
            watches.pop(client, None)
        elif words[0] != b"SCRIPT":
            operations.append([without_blocking(words)])
    return Load(name, operations, fill=list(scripts.values()), keys=1, allows_errors=True)


def replay_programs(options: Options, make_group: Callable[[], list[Servers]]) -> Rows:
    options.recordings.mkdir(parents=True, exist_ok=True)
    for name in filter(options.match.search, JOBS):
        path = options.recordings / f"{JOBS[name]}.monitor"
        if not path.exists():
            progress.show(f"installing and recording {name}")
            path.write_bytes(record(JOBS[name], peer(options, "valkey")))
        yield from replay(options, make_group(), [load_of(name, path)])


def one_node(options: Options) -> Rows:
    """The replayed traffic of Sidekiq, Celery, RQ and others, beside Valkey with AOF."""
    return replay_programs(options, lambda: beside_valkey(options, 1))


def three_nodes(options: Options) -> Rows:
    """The replayed programs on three nodes, beside Valkey with two replicas and WAIT."""
    return replay_programs(options, lambda: beside_valkey(options, 3))


def levels(options: Options) -> Rows:
    """The replayed programs on three nodes at `linear` and `eventual`, beside Valkey and WAIT."""

    def make_group() -> list[Servers]:
        valkey = peer(options, "valkey", AOF_WITHOUT_REWRITE, 3)
        group = [kvorum(options, name, flags, 3) for name, flags in LEVELS.items()]
        for servers in group:
            servers.baselines = [valkey]
        return [*group, valkey]

    return replay_programs(options, make_group)
