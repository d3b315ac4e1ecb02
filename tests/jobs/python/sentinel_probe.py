"""For scripts/failover.py: redis-py or Celery, configured for Sentinel, runs until it is killed."""

import os
import subprocess
import sys
import time
from collections.abc import Callable

from redis.sentinel import Sentinel

SENTINELS = [("127.0.0.1", int(port)) for port in os.environ["JOB_SENTINELS"].split(",")]


def record(began: float) -> None:
    with open(os.environ["JOB_RECORD"], "a") as file:
        file.write(f"{began} {time.time()}\n")


def repeat(operation: Callable[[float], object]) -> None:
    while True:
        try:
            operation(time.time())
        except Exception as why:  # noqa: BLE001
            print(f"{type(why).__name__}: {why}", flush=True)
        time.sleep(0.05)


def run_celery(is_worker: bool) -> None:
    from celery import Celery

    app = Celery("probe", broker=";".join(f"sentinel://{host}:{port}" for host, port in SENTINELS))
    app.conf.update(broker_transport_options={"master_name": "mymaster"}, task_ignore_result=True)
    task = app.task(name="record")(record)
    if is_worker:
        app.worker_main(["worker", "-P", "solo", "-l", "WARNING", "--without-mingle"])
    else:
        subprocess.Popen([sys.executable, __file__, sys.argv[1], "celery-worker"])
        repeat(task.delay)


def main(kind: str) -> None:
    if kind.startswith("celery"):
        return run_celery(kind == "celery-worker")
    sentinel = Sentinel(SENTINELS)
    client = sentinel.master_for("mymaster") if kind == "master" else sentinel.slave_for("mymaster")

    def operation(began: float) -> None:
        client.execute_command("INCR" if kind == "master" else "GET", "redis-py")
        record(began)

    repeat(operation)


if __name__ == "__main__":
    main(sys.argv[2])
