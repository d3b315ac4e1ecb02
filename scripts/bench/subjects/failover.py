"""Failover at level `linear`.

A write that was forwarded to a silent leader may wait longer than the election takes. A serial
client pays for that; probes, each on a new connection, show when service resumes.
"""

import contextlib
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from bench.client import Client, ReplyError, call
from bench.generators import DATA
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.servers import Servers, running
from bench.subjects.linear import linear_lineup

SECONDS_MAX = 20
PROBE_INTERVAL_SECONDS = 0.01


def time_writes(port: int, began: float) -> Sample:
    acknowledged: list[float] = []

    def write() -> bool:
        with contextlib.suppress(OSError, ReplyError), Client(port, SECONDS_MAX) as client:
            client.call("SET", "failover", DATA)
            acknowledged.append(time.monotonic() - began)
            return True
        return False

    def write_serially() -> float:
        while not write():
            if time.monotonic() - began > SECONDS_MAX:
                raise TimeoutError(f"no write succeeded within {SECONDS_MAX} s of the fault")
            time.sleep(PROBE_INTERVAL_SECONDS)
        return time.monotonic() - began

    with ThreadPoolExecutor() as pool:
        serial = pool.submit(write_serially)
        while not acknowledged and not serial.done():
            threading.Thread(target=write, daemon=True).start()
            time.sleep(PROBE_INTERVAL_SECONDS)
        serial_seconds = serial.result()
    return {"any client, s": min(acknowledged), "serial client, s": serial_seconds}


def fail_leader(servers: Servers, number: signal.Signals) -> Sample:
    servers.place_clients()
    node = servers.ports.index(servers.port)
    leader = servers.processes[node]
    follower = random.choice([port for port in servers.ports if port != servers.port])
    call(follower, "SET", "failover", DATA)
    # The fault must not be in step with the heartbeats.
    time.sleep(random.uniform(0, 0.1))
    began = time.monotonic()
    leader.send_signal(number)
    # Until the signal takes effect, the leader could acknowledge a write.
    os.waitid(os.P_PID, leader.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    sample = time_writes(follower, began)
    if number == signal.SIGKILL:
        leader.wait()
        servers.spawn(node)
    else:
        leader.send_signal(signal.SIGCONT)
    servers.place_clients()
    return sample


def run(options: Options) -> Rows:
    """Time until writes resume after a `linear` leader is killed or frozen."""
    with running(linear_lineup(options)) as group:
        compare = Comparison(options, group, options.trials or options.size(21, 5))
        for number in (signal.SIGKILL, signal.SIGSTOP):
            yield from compare.row(number.name, fail_leader, number)
