#!/usr/bin/env python3
"""Sends seeded random commands to Kvorum and to a real server, and reports where they differ.

Replies and keyspace events are compared on one node and through a node of three that does not
coordinate, in RESP2 and RESP3. Some commands get bad arguments, and some run in a transaction or a
script. Each command family needs Redis 8.4 or Valkey 9, or later. To add a family, write a module
in scripts/replies and list it in FAMILIES.

With --layout spread, the family `gathered` has keys of any slots, and at --level linear also
`atomic`:

    scripts/compare_replies.py gathered atomic --nodes 5 --layout spread --level linear
"""

import argparse
import contextlib
import itertools
import re
import shlex
import shutil
import signal
import sys

from jobs.leadership import await_balanced_leaders, await_stable
from jobs.servers import Kvorum, Started, ask, await_reply, free_port
from replies import bitmaps, geo, hashes, multi_key, streams, strings, valkey
from replies.family import Family
from replies.sequence import Setup, compare_sequence

FAMILIES = {
    "streams": streams.FAMILY,
    "geo": geo.FAMILY,
    "hashes": hashes.FAMILY,
    "strings": strings.FAMILY,
    "bitmaps": bitmaps.FAMILY,
    "valkey": valkey.FAMILY,
    "gathered": multi_key.GATHERED,
    "atomic": multi_key.ATOMIC,
}

OLDEST_VERSIONS = {"redis": (8, 4), "valkey": (9, 0)}


class ReferenceServer(Started):
    """A redis-server or a valkey-server."""

    def __init__(self, program: str) -> None:
        port = free_port()
        address = ("--bind", "127.0.0.1", "--port", str(port))
        super().__init__(program, *address, "--dir", "{folder}", "--save", "")
        self.ports = [port]


def start_reference(stack: contextlib.ExitStack, name: str, program: str) -> int:
    """Starts the reference server `name`, checks its version, and returns its port."""
    if not shutil.which(program):
        sys.exit(f"{program} is not found: pass --{name}, or choose other families")
    port = stack.enter_context(ReferenceServer(program)).ports[0]
    await_reply(port, re.compile("PONG"), "PING")
    found = re.search(rf"{name}_version:(\d+)\.(\d+)", ask(port, "INFO", "server"))
    major, minor = OLDEST_VERSIONS[name]
    if not found or (int(found[1]), int(found[2])) < (major, minor):
        sys.exit(f"{program} is not {name} {major}.{minor} or later: pass --{name}")
    return port


def count_failures(
    options: argparse.Namespace, family: Family, ports: tuple[int, int], protocol: int
) -> int:
    """Runs a sequence for each seed, and prints the first differences."""
    is_spread = options.layout == "spread"
    setup = Setup(ports, protocol, is_spread, not is_spread or options.level == "linear")
    failures = 0
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        difference = compare_sequence(family, setup, seed, options.length)
        if not difference:
            continue
        failures += 1
        if failures <= options.show:
            shown = difference.commands if options.trace else difference.commands[-1:]
            print(f"  seed {seed}, command {len(difference.commands)}:")
            print(*(f"    > {shlex.join(command)}" for command in shown), sep="\n")
            print(f"    {family.reference + ':':8}{difference.expected}")
            print(f"    {'kvorum:':8}{difference.actual}", flush=True)
    return failures


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("families", nargs="*", metavar="FAMILY", help=f"of {', '.join(FAMILIES)} (default: all)")
    add("--kvorum", default="target/debug/kvorum", metavar="PROGRAM", help="default: %(default)s")
    add("--redis", default="redis-server", metavar="PROGRAM", help="default: %(default)s")
    add("--valkey", default="valkey-server", metavar="PROGRAM", help="default: %(default)s")
    add("--nodes", type=int, nargs="+", default=[1, 3], help="cluster sizes (default: 1 3)")
    add("--level", default="eventual", help="the consistency level (default: %(default)s)")
    add("--layout", default="together", help="the layout (default: %(default)s)")
    add("--seeds", type=int, default=20, help="sequences in each set-up (default: %(default)s)")
    add("--first-seed", type=int, default=0, help="default: %(default)s")
    add("--length", type=int, default=200, help="commands in a sequence (default: %(default)s)")
    add("--show", type=int, default=3, help="differences shown per set-up (default: %(default)s)")
    add("--trace", action="store_true", help="show all commands that lead to a difference")
    options = parser.parse_args()
    if unknown := [name for name in options.families if name not in FAMILIES]:
        parser.error(f"there is no family {unknown[0]}")
    if min(options.seeds, options.length, *options.nodes) < 1:
        parser.error("--seeds, --length and --nodes must be positive")
    if not shutil.which(options.kvorum):
        parser.error(f"{options.kvorum} is not found: run cargo build, or pass --kvorum")
    return options


def main() -> int:
    options = parse_options()
    # Unwinding stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    families = {name: FAMILIES[name] for name in options.families or FAMILIES}
    total = 0
    with contextlib.ExitStack() as stack:
        references = {
            name: start_reference(stack, name, getattr(options, name))
            for name in sorted({family.reference for family in families.values()})
        }
        for nodes in options.nodes:
            flags = ["--level", options.level, "--layout", options.layout]
            with Kvorum(options.kvorum, nodes, flags) as cluster:
                # A change of leader aborts the WATCH of a missing key.
                if options.layout == "together":
                    await_stable(cluster.ports)
                else:
                    await_balanced_leaders(cluster.ports)
                port = cluster.forwarding_ports()[0]
                for (name, family), protocol in itertools.product(families.items(), (2, 3)):
                    ports = (references[family.reference], port)
                    failures = count_failures(options, family, ports, protocol)
                    outcome = f"{failures} of {options.seeds} sequences differ"
                    print(f"{name}, {nodes} node(s), RESP{protocol}: {outcome}", flush=True)
                    total += failures
    return 1 if total else 0


if __name__ == "__main__":
    sys.exit(main())
