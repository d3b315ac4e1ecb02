"""Proxies for the clients of node_clients.mjs, with the methods that checks.py calls."""

import functools
import json
import pathlib
import subprocess

from cluster import DEADLINE_S, HOST, MASTER_NAME


class NodeProcess:
    """A Node.js process that holds clients. Each request and each reply is a line of JSON."""

    def __init__(self):
        program = pathlib.Path(__file__).with_suffix(".mjs")
        command = ["node", program, HOST, MASTER_NAME, str(DEADLINE_S)]
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def call(self, library, mode, method, *args):
        print(json.dumps([library, mode, method, args]), file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        reply = json.loads(line) if line else {"error": "Node.js has exited"}
        if "error" in reply:
            raise RuntimeError(reply["error"])
        return reply.get("value")

    def close(self):
        self.process.kill()
        self.process.wait()


class NodeClient:
    def __init__(self, process, library, mode, ports):
        self.call = functools.partial(process.call, library, mode)
        self.call("connect", ports)

    def __getattr__(self, method):
        return functools.partial(self.call, method)

    def close(self):
        """The connections end with the process."""
