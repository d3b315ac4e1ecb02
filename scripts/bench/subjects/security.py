"""What TLS, access control and encrypted links cost."""

import shlex
import subprocess
import tempfile

from bench.client import call
from bench.generators import benchmark
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.servers import AOF, Servers, find_free_port, kvorum, lineup, peer, running

RULES = "on >word -@all +@read +@write +config|get ~other:* ~key:*"
LOADS = [("set", 1, 60_000), ("get", 1, 60_000), ("set", 16, 400_000), ("get", 16, 600_000)]
CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=bench"


def run_loads(options: Options, label: str, client_flags: dict[Servers, str]) -> Rows:
    def send(servers: Servers, test: str, depth: int, count: int) -> Sample:
        requests = options.size(count) // servers.nodes
        return benchmark(servers, f"-t {test} {client_flags[servers]}", depth, requests)

    for test, depth, count in LOADS:
        if options.match.search(name := f"{test.upper()} -P {depth}, {label}"):
            for servers in client_flags:
                send(servers, test, depth, count)  # Warm-up.
            yield from Comparison(options, list(client_flags)).row(name, send, test, depth, count)


def run(options: Options) -> Rows:
    """TLS and a restricted user beside Valkey with AOF; encrypted links beside plain ones."""
    group, tls = lineup(options, peer(options, "valkey", AOF)), {}
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(CERTIFICATE.split(), cwd=directory, check=True, capture_output=True)
        for servers in group:
            port, path = find_free_port(), shlex.quote(directory)
            servers.flags += f" --tls-port {port} --tls-auth-clients no"
            servers.flags += f" --tls-cert-file {path}/crt --tls-key-file {path}/key"
            tls[servers] = f"-p {port} --tls --insecure"
        with running(group):
            for servers in group:
                call(servers.port, "ACL", "SETUSER", "app", *RULES.split())
            yield from run_loads(options, "plain", dict.fromkeys(group, ""))
            yield from run_loads(options, "TLS", tls)
            user = dict.fromkeys(group, "--user app -a word")
            yield from run_loads(options, "restricted user", user)
    plain = kvorum(options, "plain links", "--peer-encryption off", nodes=3)
    with running(lineup(options, plain, flags="--peer-encryption require", nodes=3)) as group:
        for servers in group:
            servers.place_clients()
        yield from run_loads(options, "encrypted links", dict.fromkeys(group, ""))
