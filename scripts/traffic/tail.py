"""The latency of SETs that arrive at a steady rate while the servers rewrite their logs."""

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

from jobs.servers import ask

RATE = 20_000
VALUE_SIZE = 64
REWRITE_EVERY_SECONDS = 3

QUANTILES = {"p50": "p50", "p99": "p99", "p99.9": "p999", "max": "max"}


@dataclass(frozen=True)
class SteadyWrites:
    """A load of `program`, which is benches/storage_load.rs."""

    program: str
    keys: int
    seconds: int

    def command(self, action: str, port: int) -> list[str]:
        sizes = ["--keys", str(self.keys), "--size", str(VALUE_SIZE)]
        return [self.program, action, "--port", str(port), *sizes]

    def fill(self, port: int) -> None:
        if subprocess.run(self.command("fill", port), stdout=subprocess.DEVNULL).returncode:
            raise RuntimeError(f"the keys could not be written to port {port}")

    def measure(self, port: int, all_ports: Sequence[int]) -> dict[str, float]:
        """Milliseconds by quantile. A write that had to wait for the one before counts that too."""
        command = [*self.command("write", port), "--clients", "50", "--pipeline", "1"]
        command += ["--rate", str(RATE), "--seconds", str(self.seconds)]
        rewrites = 0
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as generator:
            while True:
                try:
                    words = generator.communicate(timeout=REWRITE_EVERY_SECONDS)[0].split()
                    break
                except subprocess.TimeoutExpired:
                    rewrites += sum(ask(one, "BGREWRITEAOF").startswith("+") for one in all_ports)
        if generator.returncode:
            raise RuntimeError(f"writes to port {port} failed")
        if not rewrites:
            raise RuntimeError(f"the server on port {port} never rewrote its log")
        figures = dict(zip(words[::2], map(float, words[1::2]), strict=True))
        return {name: figures[field] for name, field in QUANTILES.items()}
