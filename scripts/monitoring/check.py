"""The checks of scripts/monitoring.sh."""

import argparse
import json
import re
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ALERTS = HERE.parent / "package" / "prometheus-alerts.yml"
DASHBOARD = HERE.parent / "package" / "grafana-dashboard.json"
ALERT_TESTS = HERE / "alert-tests.yml"

TIMEOUT_S = 60
SCRAPE_TIME_MAX_MS = 10
# What Grafana would put into the dashboard's queries.
VARIABLES = {"$job": "kvorum", "$instance": ".*", "$__rate_interval": "1m"}
TRAFFIC = ["SET a 1", "GET a", "GET missing", "HSET h f v", "INCR h", "SET bank:a 1"]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
        return [stack.enter_context(server).getsockname()[1] for server in servers]


def start(stack: ExitStack, command: list[str], log: Path) -> None:
    """Starts a process that ends with `stack`."""
    process = subprocess.Popen(command, stderr=stack.enter_context(log.open("w")))
    stack.callback(process.wait)
    stack.callback(process.kill)


def await_true(what: str, probe: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if probe():
                return
        except OSError:
            pass
        time.sleep(0.2)
    sys.exit(f"monitoring: not within {TIMEOUT_S} s: {what}")


def send(port: int, commands: list[str]) -> bytes:
    """Sends inline commands to a node, and returns all replies."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:
        client.sendall("".join(f"{command}\r\n" for command in [*commands, "QUIT"]).encode())
        return client.makefile("rb").read()


def fetch(url: str, tls: ssl.SSLContext | None = None) -> bytes:
    # No proxy of the environment can reach this machine's loopback address.
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    )
    with opener.open(url, timeout=TIMEOUT_S) as response:
        return bytes(response.read())


def check_rules() -> None:
    subprocess.run(["promtool", "check", "rules", "--lint-fatal", ALERTS], check=True)
    alerts = set(re.findall(r"- alert: (\w+)", ALERTS.read_text()))
    untested = alerts - set(re.findall(r'alertname="(\w+)"', ALERT_TESTS.read_text()))
    if untested:
        sys.exit(f"monitoring: alerts without a test: {sorted(untested)}")
    subprocess.run(["promtool", "test", "rules", ALERT_TESTS], check=True)
    print(f"ok: {len(alerts)} alerts, each with a test")


def start_cluster(stack: ExitStack, binary: str, home: Path) -> tuple[list[int], list[int]]:
    """Starts three nodes with TLS, and returns their client ports and their admin ports."""
    request = (
        "req -x509 -newkey rsa:2048 -nodes -days 90 -subj /CN=kvorum -keyout node.key "
        "-out node.crt -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    )
    subprocess.run(["openssl", *request.split()], cwd=home, check=True, capture_output=True)
    ports = free_ports(12)
    clients, peers, secure, admins = (ports[at::4] for at in range(4))
    members = ",".join(
        f"{at + 1}=127.0.0.1:{clients[at]}@{peers[at]};region=r{at // 2}" for at in range(3)
    )
    for at in range(3):
        flags = {
            "node-id": at + 1,
            "members": members,
            "data-dir": home / f"n{at + 1}",
            "admin-port": admins[at],
            "tls-port": secure[at],
            "tls-cert-file": home / "node.crt",
            "tls-key-file": home / "node.key",
            "tls-ca-cert-file": home / "node.crt",
        }
        command = [binary, "server", *(f"--{name}={value}" for name, value in flags.items())]
        start(stack, command, home / f"n{at + 1}.log")
    create = ["KV.KEYSPACE CREATE bank: LEVEL linear", "INFO linear"]
    await_true("a linear keyspace", lambda: b",leader=n" in send(clients[0], create))
    return clients, admins


def start_prometheus(stack: ExitStack, admins: list[int], home: Path) -> str:
    """Starts a Prometheus that scrapes these ports, and returns the address of its API."""
    job = {
        "job_name": "kvorum",
        "scheme": "https",
        "tls_config": {"ca_file": str(home / "node.crt")},
        "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in admins]}],
    }
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(ALERTS)],
        "scrape_configs": [job],
    }
    # JSON is YAML.
    (home / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [
        "prometheus",
        f"--config.file={home / 'prometheus.yml'}",
        f"--storage.tsdb.path={home / 'tsdb'}",
        f"--web.listen-address={address}",
    ]
    start(stack, command, home / "prometheus.log")
    return f"http://{address}/api/v1"


def query(api: str, expression: str) -> list[float]:
    """The values of an instant query, without NaN."""
    for name, value in VARIABLES.items():
        expression = expression.replace(name, value)
    reply: Any = json.loads(fetch(f"{api}/query?{urllib.parse.urlencode({'query': expression})}"))
    return [float(one["value"][1]) for one in reply["data"]["result"] if one["value"][1] != "NaN"]


def check_cluster(stack: ExitStack, binary: str, home: Path) -> None:
    clients, admins = start_cluster(stack, binary, home)
    api = start_prometheus(stack, admins, home)
    await_true("three nodes are scraped", lambda: query(api, "sum(kvorum_ready)") == [3])
    print("ok: Prometheus scrapes three ready nodes")

    def has_data(expression: str) -> Callable[[], object]:
        return lambda: all(send(port, TRAFFIC) for port in clients) and query(api, expression)

    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    for expression in queries:
        await_true(f"data for {expression}", has_data(expression))
    print(f"ok: all {len(queries)} queries of the dashboard return data")

    # An alert on a misspelt metric would never fire.
    names = set(re.findall(r"kvorum_\w+", ALERTS.read_text()))
    for name in names:
        await_true(f"data for {name}", has_data(name))
    print(f"ok: all {len(names)} metrics of the alerts exist")

    tls = ssl.create_default_context(cafile=home / "node.crt")
    for port in admins:
        text = fetch(f"https://127.0.0.1:{port}/metrics", tls)
        subprocess.run(["promtool", "check", "metrics"], input=text, check=True)
    print("ok: promtool accepts the metrics of each node")


def time_scrapes(stack: ExitStack, binary: str, home: Path, keys: int) -> None:
    client, peer, admin = free_ports(3)
    flags = [f"--port={client}", f"--peer-port={peer}", f"--admin-port={admin}"]
    start(stack, [binary, "server", f"--data-dir={home / 'n1'}", *flags], home / "n1.log")
    await_true("the node is ready", lambda: fetch(f"http://127.0.0.1:{admin}/readyz"))
    for first in range(0, keys, 10_000):
        send(client, [f"SET key:{number} v" for number in range(first, min(first + 10_000, keys))])
    times_ms = []
    for _ in range(200):
        # A plain socket, because urllib would take longer than the node.
        began = time.perf_counter()
        with socket.create_connection(("127.0.0.1", admin), TIMEOUT_S) as scraper:
            scraper.sendall(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
            text = scraper.makefile("rb").read()
        times_ms.append((time.perf_counter() - began) * 1e3)
        if f"\nkvorum_keys {keys}\n".encode() not in text:
            sys.exit(f"monitoring: the node does not report {keys} keys")
    median, p99 = statistics.median(times_ms), statistics.quantiles(times_ms, n=100)[-1]
    print(f"{keys} keys, {len(text)} bytes: median {median:.2f} ms, p99 {p99:.2f} ms per scrape")
    if median >= SCRAPE_TIME_MAX_MS:
        sys.exit(f"monitoring: a scrape must take less than {SCRAPE_TIME_MAX_MS} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--scrape-time", type=int, metavar="KEYS")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        try:
            if arguments.scrape_time is not None:
                time_scrapes(stack, arguments.binary, home, arguments.scrape_time)
            else:
                check_rules()
                check_cluster(stack, arguments.binary, home)
        except (SystemExit, subprocess.CalledProcessError):
            for log in sorted(home.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-10:], sep="\n")
            raise


if __name__ == "__main__":
    main()
