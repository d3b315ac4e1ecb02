"""Runs every client library in every mode against every set-up: run.py KVORUM_BINARY."""

import pathlib
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass

import checks
from checks import Cell
from cluster import Cluster
from node_clients import NodeClient, NodeProcess
from python_clients import Glide, RedisPy

MODES = {
    "redis-py": ["plain", "sentinel", "cluster", "cluster-replicas"],
    "valkey-glide": ["plain", "cluster", "cluster-replicas"],
    "ioredis": ["plain", "sentinel", "cluster", "cluster-replicas"],
    "node-redis": ["plain", "sentinel", "cluster", "cluster-replicas"],
}
# How each library reports that CLUSTER was refused.
REFUSALS = {
    "redis-py": "Cluster mode is not enabled",
    "valkey-glide": "No topology views found- ResponseError",
    "ioredis": "cluster support disabled",
    "node-redis": "cluster support disabled",
}


@dataclass
class Setup:
    nodes: int
    flags: str = ""

    def __str__(self):
        return f"{self.nodes} node(s) {self.flags}".strip()

    @property
    def is_spread(self):
        return "--layout spread" in self.flags

    @property
    def has_replicas(self):
        return self.nodes > 1 and not self.is_spread

    @property
    def scans_own_slots(self):
        return "--scan-own-slots yes" in self.flags

    @property
    def redirects(self):
        return "--cluster-redirects yes" in self.flags

    @property
    def refuses_cluster(self):
        return "--cluster-enabled no" in self.flags

    def is_for(self, cell):
        """In `spread`, each client runs with the value of `scan-own-slots` that it needs."""
        if self.scans_own_slots or self.redirects:
            return cell.is_cluster
        return not (self.is_spread and cell.is_cluster) or cell.library == "redis-py"


SETUPS = [
    Setup(1),
    Setup(3, "--layout together"),
    Setup(3, "--layout together --cluster-enabled no"),
    Setup(3, "--layout together --cluster-redirects yes"),
    Setup(3, "--layout spread"),
    Setup(3, "--layout spread --scan-own-slots yes"),
    Setup(3, "--layout spread --scan-own-slots yes --cluster-redirects yes"),
    Setup(3, "--layout spread --level linear"),
    Setup(3, "--layout spread --level linear --scan-own-slots yes"),
]


class SetupRun:
    """The cells of one set-up. A failed check is printed, and the others still run."""

    def __init__(self, binary, setup, cleanup):
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.setup, self.cleanup, self.failures = setup, cleanup, 0
        self.cluster = cleanup.enter_context(closing(Cluster(binary, setup, directory)))
        self.node = cleanup.enter_context(closing(NodeProcess()))
        cells = [Cell(library, mode, self.cluster) for library in MODES for mode in MODES[library]]
        self.cells = list(filter(setup.is_for, cells))

    def run(self):
        self.cluster.start()
        for cell in self.cells:
            if cell.is_cluster and self.setup.refuses_cluster:
                self.attempt(self.check_refused, cell)
            elif self.attempt(self.connect, cell):
                for check in checks.CHECKS:
                    self.attempt(check, cell)
        if self.setup.nodes > 1:
            self.kill_masters([cell for cell in self.cells if cell.client and cell.mode != "plain"])

    def attempt(self, step, cell):
        try:
            step(cell)
        except Exception as error:
            self.failures += 1
            print_failure(f"{self.setup}: {cell.library} {cell.mode}: {step.__name__}", error)
            return False
        return True

    def connect(self, cell):
        # In `together` the first node coordinates, so the last one has to forward.
        ports = self.cluster.ports[-1:] if cell.mode == "plain" else self.cluster.ports
        if cell.library == "redis-py":
            cell.client = RedisPy(cell.mode, ports)
        elif cell.library == "valkey-glide":
            cell.client = Glide(cell.mode, ports)
        else:
            cell.client = NodeClient(self.node, cell.library, cell.mode, ports)
        self.cleanup.callback(cell.client.close)

    def check_refused(self, cell):
        checks.expect_error(lambda: self.connect(cell), REFUSALS[cell.library])

    def kill_masters(self, cells):
        """Each client loses a master. Clients with no master in common need a kill each."""
        while cells:
            self.cluster.start()
            masters = {cell.name: cell.masters() for cell in cells}
            victim = masters[cells[0].name][0]
            affected = [cell for cell in cells if victim in masters[cell.name]]
            cells = [cell for cell in cells if cell not in affected]
            for cell in affected:
                self.attempt(checks.write_before_failover, cell)
            self.cluster.kill(victim)
            for cell in affected:
                self.attempt(checks.check_failover, cell)
            for cell in affected if self.setup.redirects else []:
                self.attempt(checks.check_slot_map_reloaded, cell)


def print_failure(where, error):
    print(f"FAILED {where}: {type(error).__name__}: {error}")


def main(binary):
    failures = 0
    for setup in SETUPS:
        started = time.monotonic()
        with ExitStack() as cleanup:
            run = SetupRun(binary, setup, cleanup)
            try:
                run.run()
            except Exception as error:
                run.failures += 1
                print_failure(setup, error)
            if run.failures:
                run.cluster.print_logs()
        result = f"{run.failures} failures" if run.failures else "ok"
        seconds = time.monotonic() - started
        print(f"matrix {setup}: {len(run.cells)} clients, {result} ({seconds:.0f} s)")
        failures += run.failures
    return 1 if failures else 0


if __name__ == "__main__":
    # Unwinding stops the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("matrix: terminated"))
    sys.stdout.reconfigure(line_buffering=True)
    sys.exit(main(pathlib.Path(shutil.which(sys.argv[1]) or sys.argv[1]).resolve(strict=True)))
