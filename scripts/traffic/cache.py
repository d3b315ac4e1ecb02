"""A cache under a Zipf load: how often it has the key that a program asks for."""

import itertools
import random

from chaos.resp import encode
from jobs.servers import ask, info_number

from .large import Client, Command

VALUE_SIZE = 200
BATCH = 200
ZIPF_EXPONENT = 0.99


def key_count(port: int) -> int:
    return int(ask(port, "DBSIZE").lstrip(":"))


def limit_to_keys(port: int, count: int) -> None:
    """Sets the `maxmemory` at which an empty server holds `count` keys."""
    client, value = Client(port), random.randbytes(VALUE_SIZE)
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        client.call([["SET", f"old:{number:08}", value] for number in numbers])
    ask(port, "CONFIG", "SET", "maxmemory", str(info_number(port, "used_memory")))


class ZipfLoad:
    """The same requests for every server. A miss is followed by a SET."""

    def __init__(self, keys: int, requests: int) -> None:
        weights = itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, keys + 1))
        self.ranks = random.Random(1).choices(range(keys), cum_weights=list(weights), k=requests)

    def hit_percent(self, port: int) -> float:
        """The hit rate of the second half of the requests."""
        client, value, hits = Client(port), random.randbytes(VALUE_SIZE), []
        for first in range(0, len(self.ranks), BATCH):
            keys = [f"key:{rank:08}" for rank in self.ranks[first : first + BATCH]]
            client.socket.sendall(b"".join(encode(["GET", key]) for key in keys))
            misses: dict[str, Command] = {}
            for key in keys:
                if client.replies.readline().startswith(b"$-1"):
                    misses[key] = ["SET", key, value]
                else:
                    client.replies.read(VALUE_SIZE + 2)
            client.call(list(misses.values()))
            hits.append(1 - len(misses) / len(keys))
        measured = hits[len(hits) // 2 :]
        return 100 * sum(measured) / len(measured)
