"""Measures two builds of Kvorum in turns, one line a load, the ratio first: did a change cost speed?

Run it by scripts/bench_builds.sh. The rules are those of bench.py.
"""

import argparse
import copy
import statistics
import subprocess

import bench
from bench import ask, compare, progress, ratio, scaled, shown, table
from bench_collections import FILLED_BY, NAMES, one_test

# Contract (nodes, N, R, W), then tests of redis-benchmark and how deep its pipelines are.
LOADS = [
    ((1, 1, 1, 1), "set get", (1, 16, 64)),
    ((1, 1, 1, 1), "incr lpush lpop sadd hset zadd mset lrange_100", (16,)),
    ((3, 3, 1, 2), "set get", (1, 16)),
    ((3, 3, 2, 2), "set get", (1, 16)),
]


def requests_of(test, pipeline, nodes):
    if test in ("mset", "lrange_100"):
        return 100_000
    return {1: 100_000, 16: 600_000, 64: 1_200_000}[pipeline] // (1 if nodes == 1 else 2)


def measure(options, builds, contract, tests, pipelines):
    """The rows of one contract."""
    nodes, n, r, w = contract
    servers = [bench.start_kvorum(build, nodes, n, r, w) for build in builds]
    rows = []
    for test in tests.split():
        for pipeline in pipelines:
            requests = scaled(options, requests_of(test, pipeline, nodes))
            loads = {
                nth: (one, lambda s=one: one_test(s, test, pipeline, requests))
                for nth, one in enumerate(servers)
            }

            def fill(one):
                if test in FILLED_BY:
                    ask(one.ports[0], "FLUSHALL")
                    one_test(one, FILLED_BY[test], 64, requests, NAMES)
                    bench.await_idle(one)

            new, old = compare(options, requests, loads, fill).values()
            where = "one node" if nodes == 1 else f"{nodes} nodes, R={r} W={w}"
            row = [f"{test.upper()} -P {pipeline}, {where}"]
            row += [ratio(new.per_cpu, old.per_cpu), shown(new.per_cpu), shown(old.per_cpu)]
            row += [ratio(new.rps, old.rps), shown(new.rps), shown(old.rps)]
            rows.append(row)
            progress(row)
    for one in servers:
        one.stop()
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    bench.add_options(parser, "keys")
    parser.add_argument("--old", required=True, help="the binary to compare with")
    parser.add_argument("--nodes", type=int, choices=[1, 3], help="only the loads on so many nodes")
    options = bench.parse(parser)
    old = copy.copy(options)
    old.kvorum = options.old
    version = subprocess.run([options.old, "--version"], capture_output=True, text=True, check=True)
    out = [bench.headline(options, f"Kvorum beside `{options.old}` ({version.stdout.strip()})")]
    rows = []
    for contract, tests, pipelines in LOADS:
        if options.nodes in (None, contract[0]):
            rows += measure(options, (options, old), contract, tests, pipelines)
    heads = ["load", "ratio", "new req/CPU s", "old req/CPU s", "ratio", "new req/s", "old req/s"]
    table(out, heads, rows)
    out.append(f"Median ratio per CPU second: {statistics.median(float(row[1]) for row in rows):.2f}")
    bench.publish(options, out)


if __name__ == "__main__":
    try:
        main()
    finally:
        bench.stop_all()
