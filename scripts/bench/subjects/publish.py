"""Pub/sub. A delivery is one message to one subscriber."""

from bench.generators import run_counted
from bench.measure import PER_CPU, PER_SECOND, Comparison, Rows, Sample
from bench.options import Options
from bench.servers import Servers, lineup, peer, running


def run(options: Options) -> Rows:
    """Deliveries of PUBLISH to 1, 100 and 1,000 subscribers, beside Valkey."""

    def deliver(servers: Servers, subscribers: int, publishers: int, depth: int) -> Sample:
        deliveries = 200_000 if depth == 1 else 1_000_000 if subscribers == 1 else 4_000_000
        batch = publishers * depth
        messages = max(options.size(deliveries) // subscribers // batch, 1) * batch
        arguments = f"--port {servers.port} --subscribers {subscribers} --publishers {publishers}"
        arguments += f" --pipeline {depth} --messages {messages}"
        program = options.programs["publish_load"]
        per_cpu, output = run_counted(servers, program, arguments, messages * subscribers)
        return {PER_CPU: per_cpu, PER_SECOND: float(output.split()[0])}

    with running(lineup(options, peer(options, "valkey"))) as group:
        compare = Comparison(options, group)
        for subscribers in (1, 100, 1_000):
            for publishers, depth in ((1, 1), (4, 16)):
                name = f"PUBLISH -P {depth}, from {publishers} to {subscribers:,}"
                yield from compare.row(name, deliver, subscribers, publishers, depth)
