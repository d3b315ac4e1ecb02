"""What `export --follow` and `backup --follow` cost the coordinator, and the tools themselves."""

import signal
import subprocess
import time
from typing import Self

from bench.client import call, try_call
from bench.measure import Phases, Rows, take_turns
from bench.options import Options
from bench.servers import (
    AOF_WITHOUT_REWRITE,
    MIB,
    Kvorum,
    Redis,
    Servers,
    kvorum,
    memory_bytes,
    peer,
)
from bench.subjects.holds import longest_hold_ms
from bench.subjects.keys import PHASE_SECONDS_MAX, SET, send
from bench.subjects.programs import replay_programs
from jobs.leadership import until

CHANGED_KEYS = 100_000


class Tool:
    """A running tool, with its output in the directory of its node."""

    def __init__(self, node: Servers, *arguments: str) -> None:
        self.log = node.dir / f"{arguments[0]}.log"
        with self.log.open("wb") as log:
            command = [node.program, *arguments, "--port", str(node.port)]
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.peak_mib = 0.0

    def has_ended(self) -> bool:
        """Also notes its peak memory, which an ended process no longer shows."""
        if self.process.returncode is None:
            self.peak_mib = max(self.peak_mib, memory_bytes(self.process.pid, "VmHWM") / MIB)
        return self.process.poll() is not None

    def await_sync(self) -> None:
        until("in sync", lambda: "in sync" in self.log.read_text(), PHASE_SECONDS_MAX)

    def await_success(self) -> None:
        until("the tool ends", self.has_ended, PHASE_SECONDS_MAX)
        if self.process.returncode != 0:
            raise RuntimeError(self.log.read_text()[-2_000:])

    def stop(self) -> float:
        """Returns the seconds that its last round takes."""
        self.has_ended()
        began = time.monotonic()
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(PHASE_SECONDS_MAX)
        seconds = time.monotonic() - began
        self.await_success()
        return seconds


class ExportedKvorum(Kvorum):
    """A node that `export --follow` copies to `target`."""

    target: Servers

    def start(self) -> Self:
        super().start()
        url = f"redis://127.0.0.1:{self.target.start().port}"
        self.exporter = Tool(self, "export", url, "--follow")
        return self

    def stop(self) -> None:
        self.exporter.process.kill()
        self.exporter.process.wait()
        self.target.stop()
        super().stop()

    def settle(self, window_seconds: float = 0.005, idle_share: float = 0.2) -> float:
        """Also waits for the round that has the writes so far."""
        mark = str(time.monotonic())
        call(self.port, "SET", "mark", mark)
        until(
            "a round", lambda: try_call(self.target.port, "GET", "mark") == mark, PHASE_SECONDS_MAX
        )
        return super().settle(window_seconds, idle_share)


class ReplicatedRedis(Redis):
    """Only the primary's CPU time counts, and its clients do not wait for the replica."""

    replica: Servers

    def start(self) -> Self:
        super().start()
        call(self.replica.start().port, "REPLICAOF", "127.0.0.1", str(self.port))
        until("a replica", lambda: "state=online" in call(self.port, "INFO", "replication"))
        return self

    def stop(self) -> None:
        self.replica.stop()
        super().stop()


def programs(options: Options) -> Rows:
    """The replayed programs on a node with `export --follow`, and on a Valkey with a replica."""

    def make_group() -> list[Servers]:
        alone, valkey = kvorum(options, "Kvorum"), peer(options, "valkey", AOF_WITHOUT_REWRITE)
        exported = ExportedKvorum("exported", alone.program, alone.flags, 1, options.dir, [alone])
        primary = ReplicatedRedis(
            "replicated", valkey.program, valkey.flags, 1, options.dir, [valkey]
        )
        exported.target, primary.replica = peer(options, "valkey"), peer(options, "valkey")
        return [exported, alone, primary, valkey]

    return replay_programs(options, make_group)


def tools(options: Options) -> Rows:
    """The tools with few and with many small keys, of which 100,000 change after the base."""
    few = options.size(1_000_000, 100_000)

    def follow(node: Servers, *arguments: str) -> dict[str, float]:
        began, tool = time.monotonic(), Tool(node, *arguments, "--follow", "--every", "1s")
        tool.await_sync()
        sample = {"until in sync, s": time.monotonic() - began}

        def change() -> None:
            for _ in range(10):
                send(node.port, SET, range(CHANGED_KEYS))
            sample["last round, s"] = tool.stop()

        sample["longest hold, ms"] = longest_hold_ms(node, change)
        return {**sample, "peak resident, MiB": tool.peak_mib}

    def phases(node: Servers) -> Phases:
        for keys in (few, 10 * few):
            with node, peer(options, "valkey") as target:
                send(node.port, SET, range(keys))
                node.await_idle()
                url, backups = f"redis://127.0.0.1:{target.port}", node.dir / "backups"
                yield f"export, {keys:,} keys", follow(node, "export", url)
                yield f"export again, {keys:,} keys", follow(node, "export", url, "--replace")
                backups.mkdir()
                yield f"backup, {keys:,} keys", follow(node, "backup", str(backups))
                call(node.port, "FLUSHALL")
                restore = Tool(node, "restore", str(backups))
                restore.await_success()
                yield f"restore, {keys:,} keys", {"peak resident, MiB": restore.peak_mib}

    return take_turns([kvorum(options, "Kvorum")], phases, 1)
