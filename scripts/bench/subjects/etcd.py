"""Level `linear` beside etcd. Both have three nodes, and fsync before they acknowledge."""

import json
import shlex
from functools import partial
from typing import Any

from bench import generators
from bench.generators import DATA, benchmark, run_counted
from bench.measure import PER_CPU, PER_SECOND, Comparison, Rows, Sample
from bench.options import Options
from bench.servers import Servers, running
from bench.subjects.linear import linear_lineup, size_round

CLIENTS = 64


class Etcd(Servers):
    def command(self, node: int) -> list[str]:
        url = f"http://127.0.0.1:{self.ports[node]}"
        peers = [f"http://127.0.0.1:{port}" for port in self.peer_ports]
        members = ",".join(f"e{number}={peer}" for number, peer in enumerate(peers))
        command = [self.program, "--name", f"e{node}", "--data-dir", f"{self.dir}/{node}"]
        command += ["--listen-peer-urls", peers[node], "--initial-advertise-peer-urls", peers[node]]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        return [*command, "--initial-cluster", members]

    def query(self, port: int, words: str) -> Any:
        arguments = f"--endpoints http://127.0.0.1:{port} --write-out json {words}"
        return json.loads(generators.run(self, "etcdctl", arguments))

    def is_ready(self, port: int) -> bool:
        try:
            return "leader" in self.query(port, "endpoint status")[0]["Status"]
        except RuntimeError:
            return False

    def is_leader(self, port: int) -> bool:
        status = self.query(port, "endpoint status")[0]["Status"]
        return bool(status.get("leader") == status["header"]["member_id"])

    def place_clients(self, role: str | None = None) -> None:
        self.await_ready()
        self.port = sorted(self.ports, key=self.is_leader)[0 if role == "follower" else -1]

    def count_writes(self) -> int:
        return sum(int(key["version"]) for key in self.query(self.port, "get k").get("kvs", []))

    def put(self, requests: int) -> Sample:
        # A gRPC frame with PutRequest{key: "k", value: DATA}. Both lengths fit in one byte.
        message, path = b"\x0a\x01k\x12" + bytes([len(DATA)]) + DATA.encode(), self.dir / "put.bin"
        path.write_bytes(b"\0" + len(message).to_bytes(4, "big") + message)
        arguments = f"-n {requests} -c {CLIENTS} -m 1 -d {shlex.quote(str(path))}"
        arguments += " -H 'content-type: application/grpc' -H 'te: trailers'"
        arguments += f" http://127.0.0.1:{self.port}/etcdserverpb.KV/Put"
        before = self.count_writes()
        per_cpu, output = run_counted(self, "h2load", arguments, requests)
        # gRPC errors have HTTP status 200 too, so h2load counts them as successes.
        if (written := self.count_writes() - before) != requests:
            raise RuntimeError(f"etcd applied {written} of {requests} writes:\n{output}")
        return {PER_CPU: per_cpu, PER_SECOND: float(output.partition("finished in")[2].split()[1])}


def run(options: Options) -> Rows:
    """Unpipelined writes to one key at level `linear`, beside etcd."""

    def write(servers: Servers, requests: int) -> Sample:
        servers.place_clients(options.clients_at)
        if isinstance(servers, Etcd):
            return servers.put(requests)
        return benchmark(servers, f"SET k {DATA}", 1, requests, clients=CLIENTS)

    etcd, seconds = Etcd("etcd", "etcd", nodes=3, parent_dir=options.dir), options.duration(5, 1.5)
    with running(linear_lineup(options, etcd)) as group:
        sizes = {one: size_round(partial(write, one), CLIENTS, seconds) for one in group}
        yield from Comparison(options, group).row("writes", lambda one: write(one, sizes[one]))
