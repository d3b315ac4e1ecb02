"""Runs the code of docs/examples.md, and the move of a prefix to `linear`: examples.py BINARY.

Each `print` of the page must print its comment. Then clients at all three nodes call the page's
functions at once, while a node is killed.
"""

import io
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stdout
from pathlib import Path
from typing import Any

from cluster import Cluster, expect, poll
from run import Setup

DOCS = Path(__file__).resolve().parents[3] / "docs"
# The global names of the page's program.
Program = dict[str, Any]


def code_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), re.M | re.S)


def run_shell(cluster: Cluster, commands: str) -> None:
    tools = 'kvorum() { "$PROGRAM" "$@"; }\n'
    commands = commands.replace("redis-cli", "redis-cli -p $KVORUM_PORT")
    variables = {"PATH": os.environ["PATH"], "PROGRAM": cluster.binary}
    variables["KVORUM_PORT"] = str(cluster.ports[1])
    shell = ["bash", "-ec", tools + commands]
    subprocess.run(shell, cwd=cluster.directory, env=variables, check=True, timeout=120)


def await_keyspaces(cluster: Cluster, *prefixes: str) -> None:
    def check() -> None:
        for connection in cluster.connections.values():
            keyspaces = str(connection.execute_command("KV.KEYSPACE", "LIST"))
            expect("changing", re.findall("settling|shifting", keyspaces), [])
            for prefix in prefixes:
                expect(f"{prefix} is listed", prefix in keyspaces, True)
                connection.delete(prefix + "probe")

    poll(check)


def run_page(cluster: Cluster, port: int) -> Program:
    """Runs the page's program at one node, on empty keyspaces."""
    source = "\n".join(code_blocks("examples.md", "python")).replace("6379", str(port))
    expected = re.findall(r"^print\(.*\)  # (.*)$", source, re.M)
    expect("prints with a comment", len(expected), source.count("print("))
    poll(cluster.flush)
    program: Program = {}
    with redirect_stdout(io.StringIO()) as printed:
        exec(source, program)
    expect("printed", printed.getvalue().splitlines(), expected)
    return program


def at_all_nodes(programs: list[Program], work: Callable[[Program], Any]) -> list[Any]:
    with ThreadPoolExecutor(len(programs)) as pool:
        return list(pool.map(work, programs))


def check_lock(programs: list[Program]) -> None:
    tokens = at_all_nodes(programs, lambda program: program["acquire"]("job", 600_000))
    expect("tokens", [token for token in tokens if token], [1])
    first, second = programs[:2]
    first["release"]("job", 1)
    expect("the token of a short lock", first["acquire"]("job", 1), 2)
    poll(lambda: expect("the token after its expiry", second["acquire"]("job", 600_000), 3))
    first["release"]("job", 2)
    expect("a lock after its former holder's release", first["acquire"]("job", 1), None)


def check_transfers(cluster: Cluster, programs: list[Program]) -> None:
    """Two clients send the same 30 requests, of which 20 are covered, and the leader dies."""
    db = programs[1]["db"]
    db.set("bank:eve", 200)
    groups = db.info("linear").values()
    bank = next(one for one in groups if isinstance(one, dict) and one["prefix"] == "bank:")
    leader = int(bank["leader"].removeprefix("n")) - 1
    survivors = programs[:leader] + programs[leader + 1 :]

    def pay(program: Program) -> list[bool]:
        results = []
        for request in range(30):
            if request == 10 and program is survivors[0]:
                cluster.kill(cluster.ports[leader])
            results.append(poll(lambda id=request: program["transfer"](id, "eve", "joe", 10)))
        return results

    expect("results", at_all_nodes(survivors, pay), [[True] * 20 + [False] * 10] * 2)
    balances = poll(lambda: survivors[0]["db"].mget("bank:eve", "bank:joe"))
    expect("balances", balances, ["0", "200"])


def check_cart_at_last_node(cluster: Cluster, programs: list[Program]) -> None:
    *others, last = cluster.processes
    for port in others:
        cluster.kill(port)
    program = programs[cluster.ports.index(last)]
    poll(lambda: program["add_to_cart"]("ann", "plum", 1))
    expect("items", sorted(poll(lambda: program["db"].hkeys("cart:ann"))), ["apple", "plum"])


def check_move_to_linear(cluster: Cluster) -> None:
    db = cluster.connections[cluster.ports[2]]
    db.set("stock:apple", 5, ex=86_400)
    db.rpush("stock:to order", "pear", "plum")
    db.set("other", 1)
    [recipe] = [block for block in code_blocks("keyspaces.md", "sh") if "--prefix" in block]
    run_shell(cluster, recipe)
    await_keyspaces(cluster, "stock:")
    expect("a group", "'prefix': 'stock:'" in str(db.info("linear")), True)
    values = db.get("stock:apple"), db.lrange("stock:to order", 0, -1), db.get("other")
    expect("values", values, (b"5", [b"pear", b"plum"], b"1"))
    expect("an expiry time", db.ttl("stock:apple") > 0, True)


def check_all(cluster: Cluster) -> None:
    cluster.start()
    check_move_to_linear(cluster)
    run_shell(cluster, "".join(code_blocks("examples.md", "sh")))
    await_keyspaces(cluster, "cart:", "lock:", "bank:")
    programs = [run_page(cluster, port) for port in cluster.ports]
    check_lock(programs)
    check_transfers(cluster, programs)
    check_cart_at_last_node(cluster, programs)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    binary = str(Path(sys.argv[1]).resolve())
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(Cluster(binary, Setup(3, "--layout together"), Path(directory))) as cluster,
    ):
        try:
            check_all(cluster)
        except Exception:
            cluster.print_logs()
            raise
    print("examples: ok")


if __name__ == "__main__":
    main()
