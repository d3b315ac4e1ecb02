"""Replicated writes and reads on three nodes."""

from bench.generators import CLIENTS, KEYS, benchmark, pinned, run_counted
from bench.measure import PER_CPU, PER_SECOND, Comparison, Rows, Sample
from bench.options import Options
from bench.replay import KEY, VALUE, Load, beside_valkey, replay
from bench.servers import Redis, Servers, kvorum, lineup, peer, running
from bench.subjects.builtin import run_tests


def two_copies(options: Options) -> Rows:
    """SET on three nodes with W=2, beside Redis with two replicas and WAIT."""

    def with_wait(servers: Servers, routing: str, depth: int, requests: int) -> Sample:
        arguments = f"--ports {servers.port} --clients {CLIENTS} --pipeline {depth} --size 64"
        arguments += f" --requests {requests} --keyspace {KEYS} "
        arguments += "--wait 1" if isinstance(servers, Redis) else routing
        per_cpu, output = run_counted(servers, options.programs["wait_load"], arguments, requests)
        return {PER_CPU: per_cpu, PER_SECOND: float(output.split()[0])}

    def without_wait(servers: Servers, routing: str, depth: int, requests: int) -> Sample:
        routing = "" if isinstance(servers, Redis) else routing
        return benchmark(servers, f"-t set -d 64 {routing}", depth, requests)

    for layout, flags, routing in (
        ("`together`, at one node", "", ""),
        ("`spread`, cluster clients", "--layout spread", "--cluster"),
    ):
        group = lineup(options, peer(options, "redis", nodes=3), flags=flags, nodes=3)
        with running(group):
            if not routing:
                for servers in group:
                    servers.place_clients()
            for depth, count in ((1, 100_000), (16, 400_000)):
                for label, load in (("", with_wait), (", Redis without WAIT", without_wait)):
                    name, requests = f"-P {depth}, {layout}{label}", options.size(count)
                    yield from Comparison(options, group).row(name, load, routing, depth, requests)


def quorum(options: Options) -> Rows:
    """Level `quorum` beside `eventual`."""
    group = lineup(options, kvorum(options, "eventual", nodes=3), flags="--r 2", nodes=3)
    yield from replay(options, group, [Load("pipelined SET, 64 bytes", [[["SET", KEY, VALUE]]])])
    yield from run_tests(Comparison(options, group), "3 bytes", "set get", 1, 16)


def latency(options: Options) -> Rows:
    """SETs at a fixed rate on three nodes, beside Valkey with AOF, two replicas and WAIT."""

    def run_steady(servers: Servers, role: str, rate: int) -> Sample:
        servers.place_clients(role)
        requests = round(rate * options.duration(10, 2))
        arguments = f"{servers.port} 64 {rate} {requests} {int(isinstance(servers, Redis))}"
        with pinned(servers):
            _, output = run_counted(servers, options.programs["steady_load"], arguments, requests)
        _, p50, p99, p999 = map(float, output.split())
        return {"p50, µs": p50, "p99, µs": p99, "p99.9, µs": p999}

    with running(beside_valkey(options, 3)) as group:
        compare = Comparison(options, group)
        yield from compare.row("at the coordinator", run_steady, "leader", options.rate or 3_000)
        yield from compare.row("at another node", run_steady, "follower", options.rate or 3_000)
