"""The subjects. The first line of a subject's docstring appears in --help and in the report."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bench.measure import PER_SECOND, Rows
from bench.options import Options
from bench.subjects import (
    builtin,
    cache,
    checkpoints,
    documents,
    etcd,
    failover,
    followers,
    healing,
    holds,
    keys,
    large,
    linear,
    log,
    memory,
    one,
    patterns,
    programs,
    publish,
    resident,
    restart,
    search,
    security,
    shards,
    sweep,
    three,
    tiers,
    transactions,
)


@dataclass(frozen=True)
class Subject:
    run: Callable[[Options], Rows]
    # What it needs besides Kvorum, as `find_programs` names them.
    programs: str
    is_documented: bool = True
    # The metrics that the manual leaves out.
    hidden_in_docs: Sequence[str] = ()

    @property
    def summary(self) -> str:
        return (self.run.__doc__ or "").partition("\n")[0]


SUBJECTS = {
    "one": Subject(one.commands, "redis-benchmark bare_server", hidden_in_docs=[PER_SECOND]),
    "linger": Subject(
        one.linger, "redis-benchmark steady_load", hidden_in_docs=[PER_SECOND, "p99, µs"]
    ),
    "patterns": Subject(patterns.run, "valkey replay_load"),
    "programs": Subject(programs.one_node, "valkey replay_load"),
    "programs-three": Subject(programs.three_nodes, "valkey replay_load", is_documented=False),
    "levels": Subject(programs.levels, "valkey replay_load"),
    "sweep": Subject(sweep.run, "valkey replay_load"),
    "documents": Subject(documents.run, "replay_load"),
    "search": Subject(search.run, ""),
    "transactions": Subject(transactions.run, "valkey valkey-benchmark", is_documented=False),
    "collections": Subject(builtin.collections, "redis redis-benchmark", is_documented=False),
    "builds": Subject(builtin.builds, "redis-benchmark", is_documented=False),
    "publish": Subject(publish.run, "valkey publish_load", hidden_in_docs=[PER_SECOND]),
    "three": Subject(
        three.two_copies, "redis redis-benchmark wait_load", hidden_in_docs=[PER_SECOND]
    ),
    "latency": Subject(three.latency, "valkey steady_load"),
    "quorum": Subject(three.quorum, "redis-benchmark replay_load", hidden_in_docs=[PER_SECOND]),
    "linear": Subject(linear.run, "redis-benchmark", hidden_in_docs=[PER_SECOND, "p99, µs"]),
    "shards": Subject(shards.run, "redis-benchmark wait_load replay_load"),
    "etcd": Subject(etcd.run, "redis-benchmark etcd etcdctl h2load"),
    "failover": Subject(failover.run, ""),
    "detection": Subject(healing.detection, "redis-benchmark"),
    "pressure": Subject(healing.pressure, ""),
    "security": Subject(
        security.run, "valkey redis-benchmark openssl", hidden_in_docs=[PER_SECOND]
    ),
    "memory": Subject(memory.strings, "redis", hidden_in_docs=[memory.USED]),
    "elements": Subject(memory.elements, "redis", hidden_in_docs=[memory.USED]),
    "stream": Subject(memory.stream, "valkey replay_load"),
    "hits": Subject(cache.hits, "valkey"),
    "eviction": Subject(cache.eviction, "replay_load", is_documented=False),
    "resident": Subject(resident.run, "valkey", is_documented=False),
    "holds": Subject(holds.run, "", is_documented=False),
    "waits": Subject(large.waits, "redis", is_documented=False),
    "deltas": Subject(large.deltas, "", is_documented=False),
    "large": Subject(large.paging, ""),
    "keys": Subject(keys.beside_kvrocks, "kvrocks"),
    "keys-three": Subject(keys.three_nodes, "", is_documented=False),
    "checkpoints": Subject(checkpoints.run, ""),
    "tiers": Subject(tiers.run, "redis storage_load", is_documented=False),
    "writes": Subject(log.writes, "redis redis-benchmark", hidden_in_docs=[PER_SECOND]),
    "compaction": Subject(log.compaction, "storage_load"),
    "tail": Subject(log.tail, "valkey storage_load"),
    "scrub": Subject(log.scrub, "storage_load"),
    "restart": Subject(restart.restart, "redis storage_load", hidden_in_docs=["CPU seconds"]),
    "followers": Subject(followers.programs, "valkey replay_load"),
    "follower-tools": Subject(followers.tools, "valkey"),
    "import": Subject(restart.import_rdb, "redis"),
}
