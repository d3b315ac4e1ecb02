"""Kvorum nodes on free ports, which a test may kill and restart."""

import random
import socket
import subprocess
import time
from collections import Counter

import redis
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.retry import Retry

HOST = "127.0.0.1"
MASTER_NAME = "mymaster"
DEADLINE_S = 30
PEER_PORT_OFFSET = 10_000
# Five of the 16 shards, or ten of the 32 vnodes: the smallest share of three balanced nodes.
BALANCED_SLOTS = 5 * 1024


def expect(what, actual, expected):
    if actual != expected:
        raise AssertionError(f"{what}: {actual!r}, expected {expected!r}")


def poll(attempt):
    """Repeats `attempt` until it succeeds. Gives up at the deadline, or if a node has exited."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            return attempt()
        except Exception as error:
            if isinstance(error, ChildProcessError) or time.monotonic() > deadline:
                raise
        time.sleep(0.05)


def find_free_ports(count):
    """Client ports whose peer ports are free too. All are below the range of ephemeral ports."""
    ports = set()
    while len(ports) < count:
        port = random.randrange(11_000, 21_000)
        with socket.socket() as client, socket.socket() as peer:
            try:
                client.bind((HOST, port))
                peer.bind((HOST, port + PEER_PORT_OFFSET))
            except OSError:
                continue
        ports.add(port)
    return list(ports)


class Cluster:
    """The nodes of one set-up, each known by its client port."""

    def __init__(self, binary, setup, directory):
        self.binary, self.setup, self.directory = binary, setup, directory
        self.ports = find_free_ports(setup.nodes)
        self.processes = {}
        self.tags = []
        self.connections = {
            port: redis.Redis(HOST, port, socket_timeout=DEADLINE_S, retry=Retry(NoBackoff(), 0))
            for port in self.ports
        }

    def start(self):
        """Starts the nodes that are not running, and waits until the masters have settled."""
        members = ",".join(f"{id}={HOST}:{port}" for id, port in enumerate(self.ports, 1))
        for id, port in enumerate(self.ports, 1):
            if port in self.processes:
                continue
            command = [self.binary, "server", "--node-id", str(id), "--members", members]
            command += ["--secret", "a secret of the matrix", "--data-dir", f"node-{id}"]
            command += ["--threads", "1", "--vnodes", "32", *self.setup.flags.split()]
            with open(self.directory / f"node-{id}.log", "a") as log:
                self.processes[port] = subprocess.Popen(
                    command, cwd=self.directory, stdout=log, stderr=log
                )
        poll(self.check_settled)
        self.tags = self.find_tags()

    def check_settled(self):
        for port, connection in self.connections.items():
            process = self.processes[port]
            if process.poll() is not None:
                raise ChildProcessError(f"the node on port {port} exited with {process.returncode}")
            connection.execute_command("KV.READY")
        if self.setup.is_spread:
            maps = [self.read_slot_map(port) for port in self.ports]
            expect("slot maps", maps, [maps[0]] * len(maps))
            slots = Counter()
            for first, last, master in maps[0]:
                slots[master] += last - first + 1
            expect("underloaded", [port for port in self.ports if slots[port] < BALANCED_SLOTS], [])
        else:
            masters = {self.read_master(port) for port in self.ports}
            expect("masters", masters, {self.ports[0]})

    def find_tags(self):
        """Six hash tags of different slots. In `spread`, each master has two of them."""
        if not self.setup.is_spread:
            return list(range(6))
        ranges = self.read_slot_map(self.ports[0])
        tags = {port: [] for port in self.ports}
        for tag in range(100):
            slot = key_slot(b"%d" % tag)
            master = next(master for first, last, master in ranges if first <= slot <= last)
            tags[master].append(tag)
        return [own[index] for index in range(2) for own in tags.values()]

    def read_slot_map(self, port):
        # Without a library name, because redis-py may be shown a single master.
        with redis.Redis(HOST, port, driver_info=None) as connection:
            ranges = connection.execute_command("CLUSTER", "SLOTS")
        return [(first, last, master[1]) for first, last, master, *_ in ranges]

    def read_master(self, port):
        """The master that this node names to Sentinel clients."""
        command = "SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME
        return int(self.connections[port].execute_command(*command)[1])

    def count_replica_reads(self):
        """How many GETs have arrived at other nodes than the master of the layout `together`."""
        stats = [self.connections[port].info("commandstats") for port in self.ports[1:]]
        return sum(node["cmdstat_get"]["calls"] for node in stats if "cmdstat_get" in node)

    def flush(self):
        self.connections[self.ports[0]].flushall()

    def kill(self, port):
        process = self.processes.pop(port)
        process.kill()
        process.wait()

    def print_logs(self):
        for log in sorted(self.directory.glob("*.log")):
            print(f"-- the end of {log.name}", *log.read_text().splitlines()[-10:], sep="\n")

    def close(self):
        for port in list(self.processes):
            self.kill(port)
