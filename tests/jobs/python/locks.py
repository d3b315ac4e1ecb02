"""Locks, of redis-py (SET NX and Lua) and of python-redis-lock: who holds one holds it alone."""

import threading
import time
from contextlib import AbstractContextManager

import job
import redis
import redis_lock


# While nodes are killed somebody holds the lock nearly all the time. One whose release got lost ends
# by itself.
ROUNDS, HELD, ENDS = (40, 0.04, 5) if job.SECONDS else (10, 0.002, 10)


def lock(client: redis.Redis, name: str) -> AbstractContextManager:
    if job.KIND == "python-redis-lock":
        return redis_lock.Lock(client, f"{{{name}}}" if job.HAS_TAGS else name, expire=ENDS)
    return client.lock(name, timeout=ENDS, blocking_timeout=20, sleep=0.005)


class Race:
    """Threads that add to a plain number, which comes out right only if they take turns."""

    def __init__(self) -> None:
        self.total = self.turns = self.inside = self.crowded = 0

    def run(self, port: int) -> None:
        client = redis.Redis(port=port)
        for _ in job.paced(ROUNDS):
            try:
                with lock(client, "lock:race"):
                    self.inside += 1
                    self.crowded += self.inside > 1
                    seen = self.total
                    time.sleep(HELD)
                    self.total = seen + 1
                    self.turns += 1
                    self.inside -= 1
            except redis.RedisError as why:
                if not job.SECONDS:
                    raise
                print(f"a lock was not taken or not released: {type(why).__name__}: {why}")


def taken_by_another() -> str:
    """A lock that ran out and is another's by now cannot be released."""
    client = redis.Redis(port=job.PORT)
    mine = client.lock("lock:stolen", timeout=10)
    mine.acquire()
    mine.extend(5)
    mine.reacquire()
    client.set("lock:stolen", "another")
    try:
        mine.release()
    except redis.exceptions.LockNotOwnedError:
        return "refused"
    return "released"


race = Race()
ports = [job.PORT, job.OTHER_PORT] * 2
threads = [threading.Thread(target=race.run, args=[port], daemon=True) for port in ports]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join(25 + 2 * job.SECONDS)
job.check("held by two", race.crowded, 0)
job.check("lost additions", race.turns - race.total, 0)
# A turn is lost with the call that failed, no more.
job.check("enough turns", race.turns >= (80 if job.SECONDS else 40), True)
if job.KIND != "python-redis-lock":
    job.attempt("a stolen lock", taken_by_another, "refused")
job.finish()
