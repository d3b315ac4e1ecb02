"""Level `linear` in the layout `spread`."""

from copy import copy

from bench.client import call, read_info
from bench.generators import CLIENTS, KEYS, run_counted
from bench.measure import PER_CPU, PER_SECOND, Comparison, Rows, Sample
from bench.options import Options
from bench.replay import Load, Player
from bench.servers import Servers, kvorum, lineup, running

NODES, DEPTH, BULK_DEPTH = 6, 16, 1_000

# Without a common hash tag, 15 of 16 pairs lie in two groups.
TRANSFERS = {
    "transfer within a group": ("{__key_index_}:from", "{__key_index_}:to"),
    "transfer across groups": ("{__rand_key__}:from", "{__rand_int__}:to"),
}


def run(options: Options) -> Rows:
    """Level `linear` in 16 groups on six nodes, beside one group on three."""
    single = kvorum(options, "one group", "--level linear", nodes=3)
    group = lineup(options, single, flags="--level linear --layout spread", nodes=NODES)
    sharded, requests = Comparison(options, group[:-1]), options.size(2_000_000)
    unpipelined = copy(options)
    unpipelined.pipeline = 1

    # Each is a pipeline depth and a number of requests.
    short, brief = (DEPTH, requests), (DEPTH, requests // 4)
    wide, bulk = (NODES * DEPTH, requests), (BULK_DEPTH, requests * 4)

    def write(servers: Servers, of_shards: tuple[int, int], of_single: tuple[int, int]) -> Sample:
        depth, count = of_single if servers is single else of_shards
        arguments = f"--ports {servers.port} --clients {CLIENTS} --pipeline {depth} --size 64"
        arguments += f" --requests {count} --keyspace {KEYS} --cluster"
        per_cpu, output = run_counted(servers, options.programs["wait_load"], arguments, count)
        return {PER_CPU: per_cpu, PER_SECOND: float(output.split()[0])}

    def measure_shares(servers: Servers) -> Sample:
        before = servers.cpu_seconds_by_node()
        write(servers, wide, short)
        used = [now - then for now, then in zip(servers.cpu_seconds_by_node(), before, strict=True)]
        keys = max(read_info(port, "hot_keys") for port in servers.ports)
        return {
            "% of the keys": 100 * keys / int(call(servers.port, "DBSIZE")),
            "% of the CPU time": 100 * max(used) / sum(used),
        }

    def transfer(servers: Servers, load: Load) -> Sample:
        player = Player(unpipelined, servers)
        player.filled_with = load.fill
        return player.run_round(load, options.size(100_000))

    with running(group):
        single.place_clients()
        compare = Comparison(options, group)
        yield from sharded.row("the busiest node", measure_shares)
        yield from compare.row(f"SET, {DEPTH} at a time", write, brief, short)
        yield from compare.row(f"SET, {DEPTH} at a time to each leader", write, wide, short)
        yield from compare.row(f"SET, {BULK_DEPTH:,} at a time", write, bulk, bulk)
        for name, (source, target) in TRANSFERS.items():
            commands = [["MULTI"], ["DECRBY", source, "1"], ["INCRBY", target, "1"], ["EXEC"]]
            yield from sharded.row(name, transfer, Load(name, [commands]))
