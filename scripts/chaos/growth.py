"""One node becomes three, five, four and three again, while clients read and write all the time."""

import asyncio
import binascii
import time

from . import judge, resp
from .cluster import Breach, Cluster
from .history import OK, History, percentile
from .load import Load, fill, read_all
from .report import codes_text, progress
from .split import judge_eventual, judge_quorum

CHANGED_WITHIN = 600.0
SLOTS = 1 << 14
# The share of commands that may be refused and tried again.
REFUSED_MAX = 0.001
RETRYABLE = {"CLUSTERDOWN", "NOQUORUM", "TRYAGAIN"}
# Whoever asks the node that the slot map names.
BY_MAP = 0


class Growing(Cluster):
    """A cluster that is founded by its first node; the others join."""

    def __init__(self, options, most, n, r, w, args=()):
        super().__init__(options, most, n, r, w, args)
        self.nodes = [1]
        # How often who is a member has changed.
        self.changes = 0
        self.map = SlotMap(self)

    def command(self, node):
        command = super().command(node)
        at = command.index("--members")
        (host, port), (_, _, peer_port) = self.network.address(1), self.network.bind(1)
        founder = ["--members", f"1={host}:{port}@{peer_port}"]
        command[at : at + 2] = founder if node == 1 else ["--join", f"{host}:{port}"]
        return command

    def client(self, node, timeout=10.0, setup=()):
        if node == BY_MAP:
            return ByMap(self, timeout)
        return super().client(node, timeout, setup)

    async def join(self, *nodes):
        for node in nodes:
            self.start(node)
        await self.changed(lambda members: all(f"n{node} " in members for node in nodes))
        self.nodes = sorted([*self.nodes, *nodes])
        self.changes += 1
        await self.await_ready(nodes)

    async def leave(self, node):
        while not isinstance(reply := await self.ask(1, "KV.CLUSTER", "COMMIT", "REMOVE", f"n{node}"), int):
            progress(f"growth: {reply}")
            await asyncio.sleep(1)
        await self.changed(lambda members: f"n{node} " not in members)
        self.nodes.remove(node)
        self.changes += 1
        # Whoever goes by the slot map still has commands there.
        await asyncio.sleep(1)
        self.terminate(node)

    async def changed(self, is_so):
        began = time.monotonic()
        while time.monotonic() - began < CHANGED_WITHIN:
            status = str(await self.ask(1, "KV.CLUSTER", "STATUS"))
            if "change none" in status and is_so(status):
                return
            await asyncio.sleep(0.1)
        raise Breach(f"a change is not through within {CHANGED_WITHIN:.0f} s: {status}")


class SlotMap:
    """Which node has a key, as CLUSTER SLOTS says. All clients of this process share it: if each read the long answer,
    the others would wait for it, and not for a server."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.changes = None
        self.nodes = [None] * SLOTS
        self.asking = asyncio.Lock()

    async def update(self, link):
        async with self.asking:
            changes = self.cluster.changes
            if changes != self.changes:
                for first, last, master, *_ in await link.call("CLUSTER", "SLOTS"):
                    self.nodes[first : last + 1] = [(master[0], master[1])] * (last + 1 - first)
                self.changes = changes


class ByMap:
    """What a cluster client does: it asks CLUSTER SLOTS, and sends each command to the node of its key. It
    asks again when it is told that members have changed."""

    def __init__(self, cluster, timeout):
        self.cluster, self.timeout = cluster, timeout
        self.writer = None
        self.links = {}

    async def open(self):
        """Asks any member for the map; `writer` tells that it is known."""
        await self.cluster.map.update(self.link(self.cluster.network.address(self.cluster.nodes[0])))
        self.writer = True

    def link(self, address):
        if address not in self.links:
            self.links[address] = resp.Client(*address, timeout=self.timeout)
        return self.links[address]

    async def call(self, *command):
        if self.cluster.map.changes != self.cluster.changes:
            await self.open()
        link = self.link(self.cluster.map.nodes[slot(command[1])])
        try:
            if link.writer is None:
                await link.open()
            return await link.call(*command)
        except (resp.NotSent, resp.Lost):
            self.writer = None
            raise

    def close(self):
        for link in self.links.values():
            link.close()


def slot(key):
    return binascii.crc_hqx(key.encode(), 0) % SLOTS


async def growth(options, report):
    report.heading("growth")
    for level, contract in {"eventual": (3, 1, 2), "quorum": (3, 2, 2)}.items():
        await one_level(options, report, level, contract)


async def one_level(options, report, level, contract):
    quiet_seconds = options.seconds or 10
    async with Growing(options, 5, *contract) as cluster:
        report.say(f"### {level}: 1, 3, 5, 4 and 3 nodes, N=3 R={contract[1]} W={contract[2]}, {options.keys:,} keys\n")
        history = History()
        base = await fill(cluster, 1, options.keys, name="base")
        kinds = {"get": 5, "set": 5, "unique": 3, "incr": 2, "base": 5}
        if level == "eventual":
            kinds = {"unique": 4, "over": 2, "incr": 4, "gone": 2, "base": 6}
        loads = {}

        def serve(*nodes):
            for node in nodes:
                loads[node] = Load(cluster, history, kinds, nodes=[node], workers=4, rate=options.rate, registers=8,
                                   base=base, name=f"{node}:" if level == "eventual" else "").start()

        serve(BY_MAP, 1)
        rows, quiet, moving = [], [], []

        async def phase(name, change=None):
            progress(f"growth: {level}, {name}")
            start = history.mark(name)
            await (change or asyncio.sleep(quiet_seconds))
            end = time.monotonic_ns()
            ops, errors = history.between(start, end), history.codes(start, end)
            times = history.latencies(start, end)
            (moving if change else quiet).extend(times)
            rows.append([name, f"{(end - start) / 1e9:.1f}", len(ops), codes_text(errors),
                         f"{percentile(times, 50):.2f}", f"{percentile(times, 99):.2f}"])

        await phase("1 node")
        await phase("1 → 3", cluster.join(2, 3))
        serve(2, 3)
        await phase("3 nodes")
        await phase("3 → 5", cluster.join(4, 5))
        serve(4, 5)
        await phase("5 nodes")
        await loads.pop(2).stop()
        await phase("5 → 4, n2 leaves", cluster.leave(2))
        await phase("4 nodes")
        await loads.pop(4).stop()
        await phase("4 → 3, n4 leaves", cluster.leave(4))
        await phase("3 nodes again")
        await asyncio.gather(*(load.stop() for load in loads.values()))
        report.table(["", "seconds", "commands", "errors", "p50 ms", "p99 ms"], rows)
        refused = [op for op in history.operations if op.outcome != OK]
        share = len(refused) / len(history.operations)
        report.say(f"- p99 while vnodes move: {percentile(moving, 99) / percentile(quiet, 99):.2f} times that in quiet")
        report.expect(f"{share:.3%} of {len(history.operations)} commands were refused", share < REFUSED_MAX,
                      f"such as {refused[:2]}")
        report.judge("each of them may be tried again", [str(op) for op in refused if op.code not in RETRYABLE])
        report.judge(f"no read of what never changes was wrong ({len(history.of('base'))} reads)",
                     judge.wrong_reads(history))
        for node in cluster.nodes:
            found = await read_all(cluster, node, base, within=60)
            report.judge(f"n{node} still has all {len(base):,} keys",
                         [f"{key} is {found[key]!r}" for key in base if found[key] != base[key]])
        if level == "eventual":
            await judge_eventual(report, cluster, history, 0, 0, ([BY_MAP, 1, 2, 3, 4, 5],))
        else:
            await judge_quorum(report, cluster, history)
