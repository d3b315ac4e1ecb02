"""redis-py on every node at once: no id from INCR is repeated, and no lock has two holders.

Clients also talk to the node that fails, since a deposed leader is what would break either rule.
"""

import concurrent.futures
import dataclasses
import itertools
import os
import time

import job
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

PORTS = [int(port) for port in os.environ.get("JOB_ALL_PORTS", "").split()] or [job.PORT]
# At least three clients, also on a single server.
CLIENT_PORTS = PORTS * (3 if len(PORTS) < 3 else 1)
END = time.monotonic() + (job.SECONDS or 1.5)

# Name: TTL and holding time in seconds. One lock changes hands during a failover, and the other
# is held across it.
LOCKS = {"brief": (0.5, 0.02), "long": (3.0, 2.0) if job.SECONDS else (3.0, 0.3)}
# The server counts a TTL in whole milliseconds, on a clock of its own.
TTL_MARGIN_SECONDS = 0.01
PAUSE_SECONDS = 0.005


@dataclasses.dataclass(frozen=True)
class Id:
    value: int
    sent: float
    received: float


ids: list[Id] = []
# INCRs that failed, each of which may have counted.
errors: list[str] = []
# By lock: from when to when a client was entitled to believe that it held it.
holds: dict[str, list[tuple[float, float]]] = {name: [] for name in LOCKS}


def connect(port: int) -> redis.Redis:
    # Without resends, each call counts at most once. The timeout outlasts a paused node, whose
    # late replies are of interest.
    return redis.Redis(host="127.0.0.1", port=port, socket_timeout=10, retry=Retry(NoBackoff(), 0))


def take_ids(port: int) -> None:
    client = connect(port)
    while (sent := time.monotonic()) < END:
        try:
            ids.append(Id(client.incr("id"), sent, time.monotonic()))
        except redis.RedisError as error:
            if not job.SECONDS:
                raise
            errors.append(type(error).__name__)
        time.sleep(PAUSE_SECONDS)


def take_lock(port: int, name: str) -> None:
    client = connect(port)
    ttl, duration = LOCKS[name]
    while (sent := time.monotonic()) < END:
        lock = client.lock(name, timeout=ttl)
        try:
            if lock.acquire(blocking=False):
                acquired = time.monotonic()
                time.sleep(duration)
                # The TTL began no earlier than the request was sent.
                ended = min(time.monotonic(), sent + ttl - TTL_MARGIN_SECONDS)
                if acquired < ended:
                    holds[name].append((acquired, ended))
                lock.release()
        except redis.exceptions.LockNotOwnedError:
            if time.monotonic() < sent + ttl - TTL_MARGIN_SECONDS:
                job.failures.append(f"lock {name} was lost before its TTL ended")
        except redis.RedisError:
            if not job.SECONDS:
                raise
        time.sleep(PAUSE_SECONDS * 2)


def check_ids() -> None:
    ordered = sorted(ids, key=lambda taken: taken.value)
    repeated = [a.value for a, b in itertools.pairwise(ordered) if a.value == b.value]
    job.check("repeated ids", repeated[:10], [])
    latest_sent, late = 0.0, []
    for taken in ordered:
        if taken.received < latest_sent:
            late.append(taken.value)
        latest_sent = max(latest_sent, taken.sent)
    job.check("ids that were followed by a smaller one", late[:10], [])
    if ordered:
        unexplained = max(ordered[-1].value - len(ids) - len(errors), 0)
        job.check("increments that no call explains", unexplained, 0)
    job.check("at least 50 ids", len(ids) >= 50, True)


def check_locks() -> None:
    for name, intervals in holds.items():
        overlaps = sum(b[0] < a[1] for a, b in itertools.pairwise(sorted(intervals)))
        job.check(f"times that lock {name} was held twice", overlaps, 0)
        job.check(f"lock {name} was taken more than once", len(intervals) > 1, True)


with concurrent.futures.ThreadPoolExecutor(len(CLIENT_PORTS) * (1 + len(LOCKS))) as pool:
    clients = [pool.submit(take_ids, port) for port in CLIENT_PORTS]
    clients += [pool.submit(take_lock, port, name) for port in CLIENT_PORTS for name in LOCKS]
for client in clients:
    client.result()
print(f"{len(ids)} ids, {len(errors)} failed INCRs, {sum(map(len, holds.values()))} locks held")
check_locks()
check_ids()
job.finish()
