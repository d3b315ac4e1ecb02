"""What a start from a checkpoint costs at the worst moment, with few and with many keys on disk."""

import re
import signal
from functools import partial
from pathlib import Path

from bench.client import Client, call, try_call
from bench.measure import Phases, Rows, take_turns
from bench.options import Options
from bench.servers import MIB, Servers, lineup
from bench.subjects.keys import PHASE_SECONDS_MAX, SET, send
from chaos.resp import encode
from jobs.leadership import await_stable, until

LIMIT = "--maxmemory 16mb"
STEP = 2_000


class Filler:
    """Writes new keys to the coordinator."""

    def __init__(self, servers: Servers) -> None:
        self.servers, self.keys = servers, 0

    def fill_to(self, keys: int) -> None:
        send(self.servers.port, SET, range(self.keys, keys))
        self.keys = max(self.keys, keys)

    def reach_worst_moment(self) -> int:
        """Writes until the coordinator has begun its next checkpoint, and returns that node."""
        node = self.servers.ports.index(self.servers.port)
        directory = self.servers.dir / str(node + 1)
        for is_saving in (False, True):
            while any(directory.glob("**/log/checkpoint.new")) != is_saving:
                self.fill_to(self.keys + STEP)
        return node


def read_usage(servers: Servers, node: int) -> tuple[float, float]:
    """The CPU seconds of a node so far, and the MiB that it has read."""
    text = Path(f"/proc/{servers.processes[node].pid}/io").read_text()
    return servers.cpu_seconds_by_node()[node], int(re.findall(r"rchar: (\d+)", text)[0]) / MIB


def kill(servers: Servers, node: int) -> None:
    servers.processes[node].kill()
    servers.processes[node].wait()


def restart(filler: Filler) -> tuple[float, float]:
    servers, node = filler.servers, filler.reach_worst_moment()
    kill(servers, node)
    servers.spawn(node)
    servers.await_ready()
    until("the node is ready", lambda: try_call(servers.ports[node], "KV.READY") == "READY")
    return read_usage(servers, node)


def reload(filler: Filler) -> tuple[float, float]:
    """Gives the leader a write that no other node has, and lets the others elect a new one."""
    servers, leader = filler.servers, filler.reach_worst_moment()
    port, others = servers.port, [node for node in range(servers.nodes) if node != leader]

    def count_reloads() -> int:
        return int(re.findall(r"reloads=(\d+)", call(port, "INFO", "linear"))[0])

    reloads = count_reloads()
    for node in others:
        kill(servers, node)
    with Client(port) as client:
        client.socket.sendall(encode(["SET", "uncommitted", "1"]))
        call(port, "PING")
        servers.processes[leader].send_signal(signal.SIGSTOP)
    for node in others:
        servers.spawn(node)
    write = partial(try_call, servers.ports[others[0]], "SET", "committed", "1")
    until("the others have a leader", lambda: write() == "OK", PHASE_SECONDS_MAX)
    before = read_usage(servers, leader)
    servers.processes[leader].send_signal(signal.SIGCONT)
    until("the deposed leader reloads", lambda: count_reloads() > reloads)
    await_stable(servers.ports)
    after = read_usage(servers, leader)
    return after[0] - before[0], after[1] - before[1]


def run(options: Options) -> Rows:
    """A restart and a `linear` reload under `maxmemory 16mb`, just before a checkpoint is due."""
    few = options.size(3_000_000, 1_000_000)

    def phases(servers: Servers) -> Phases:
        name, event = ("restart", restart) if servers.nodes == 1 else ("`linear` reload", reload)

        with servers:
            filler = Filler(servers)
            for keys in (few, 10 * few):
                servers.place_clients()
                filler.fill_to(keys)
                seconds, read = event(filler)
                yield f"{name}, {keys:,} keys", {"CPU seconds": seconds, "read, MiB": read}

    for flags, nodes in ((LIMIT, 1), (f"{LIMIT} --level linear --appendfsync everysec", 3)):
        yield from take_turns(lineup(options, flags=flags, nodes=nodes), phases, 1)
