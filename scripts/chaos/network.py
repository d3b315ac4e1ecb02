"""Where the nodes' packets go, and how to stop some of them without a word to anybody.

`Relays`: each node dials its peers through a relay in this process, which
stops passing bytes on during a split, and passes them on after it.

`Loopback`: no splits, and nothing in between.
"""

import asyncio
import random
import socket


def free_ports(count):
    """Ports that were free a moment ago, none of them twice."""
    found = []
    while len(found) < count:
        port = random.randrange(11_000, 30_000)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        if port not in found:
            found.append(port)
    return found


class Loopback:
    """All nodes on 127.0.0.1."""

    name = "loopback, no splits"
    can_split = False

    def __init__(self, nodes):
        self.nodes = nodes
        ports = free_ports(2 * nodes)
        self.ports = list(zip(ports[::2], ports[1::2]))

    async def open(self):
        pass

    def prefix(self, _):
        return []

    def bind(self, node):
        return "127.0.0.1", *self.ports[node - 1]

    def address(self, node):
        return "127.0.0.1", self.ports[node - 1][0]

    def members(self, _):
        return ",".join(
            f"{i}=127.0.0.1:{client}@{peer}" for i, (client, peer) in enumerate(self.ports, 1)
        )

    async def cut(self, pairs):
        if pairs:
            raise RuntimeError("this network cannot be split")

    def received_bytes(self, _):
        return None

    async def close(self):
        pass


class Relays(Loopback):
    """A relay for each ordered pair of nodes: (dials, is dialled)."""

    name = "relays in this process"
    can_split = True

    def __init__(self, nodes):
        super().__init__(nodes)
        pairs = [(a, b) for a in range(1, nodes + 1) for b in range(1, nodes + 1) if a != b]
        self.relays = {pair: Relay() for pair in pairs}
        # Bytes passed on to each node.
        self.received = dict.fromkeys(range(1, nodes + 1), 0)

    async def open(self):
        for (dials, dialled), relay in self.relays.items():
            relay.passes = lambda a, b, count: self.passed(b, count)
            await relay.open(dials, dialled, self.ports[dialled - 1][1])

    def passed(self, node, count):
        self.received[node] += count

    def members(self, node):
        def peer_port(to):
            return self.ports[to - 1][1] if to == node else self.relays[node, to].port

        return ",".join(
            f"{i}=127.0.0.1:{client}@{peer_port(i)}" for i, (client, _) in enumerate(self.ports, 1)
        )

    async def cut(self, pairs):
        pairs = set(pairs)
        for relay in self.relays.values():
            relay.hold(pairs)

    def received_bytes(self, node):
        return self.received[node]

    async def close(self):
        for relay in self.relays.values():
            relay.close()


class Relay:
    """Passes bytes on between one dialling and one dialled node, each way unless it is held."""

    def __init__(self):
        self.port = None
        self.passes = None
        self.server = None
        self.writers = set()
        self.gates = {}

    async def open(self, dials, dialled, to_port):
        self.gates = {(dials, dialled): asyncio.Event(), (dialled, dials): asyncio.Event()}
        for gate in self.gates.values():
            gate.set()

        async def accept(reader, writer):
            self.writers.add(writer)
            try:
                # A connection asked for during a split is as silent as a lost SYN.
                await self.gates[dials, dialled].wait()
                await self.gates[dialled, dials].wait()
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", to_port)
            except (OSError, asyncio.CancelledError):
                writer.transport.abort()
                return
            self.writers.add(far_writer)
            await asyncio.gather(
                self.pump(reader, far_writer, dials, dialled),
                self.pump(far_reader, writer, dialled, dials),
            )
            self.writers -= {writer, far_writer}

        self.server = await asyncio.start_server(accept, "127.0.0.1", 0)
        self.port = self.server.sockets[0].getsockname()[1]

    async def pump(self, reader, writer, source, target):
        gate = self.gates[source, target]
        try:
            while data := await reader.read(1 << 16):
                await gate.wait()
                writer.write(data)
                self.passes(source, target, len(data))
                await writer.drain()
            await gate.wait()
        except (OSError, asyncio.CancelledError):
            pass
        # The death of one end is told to the other, once it may be.
        await gate.wait()
        writer.transport.abort()

    def hold(self, pairs):
        for pair, gate in self.gates.items():
            gate.clear() if pair in pairs else gate.set()

    def close(self):
        if self.server:
            self.server.close()
        for writer in self.writers:
            writer.transport.abort()


def between(*sides):
    """The pairs that a split into `sides` cuts, both ways."""
    return [
        (a, b) for one in sides for other in sides if one is not other for a in one for b in other
    ]
