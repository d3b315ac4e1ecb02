"""What JSON documents cost, beside the same text as a string."""

import json
import random
from collections.abc import Iterator

from bench.measure import Rows
from bench.options import Options
from bench.replay import KEY, Load, replay
from bench.servers import lineup

SIZES = {"1 KB": 1_000, "3 KB": 3_000, "1 MB": 1_000_000}
DATA_SIZE = 10_000_000


def order_of(size: int) -> str:
    """A compact document of at least `size` bytes."""
    rng = random.Random(1)
    items: list[str] = []
    while size > 0:
        item = {
            "sku": f"{rng.getrandbits(48):012x}",
            "title": " ".join(rng.sample(("red", "large", "steel", "lamp", "desk", "cable"), 3)),
            "price": rng.randrange(10_000) / 100,
            "count": rng.randrange(1, 9),
            "is_gift": rng.random() < 0.1,
        }
        items.append(json.dumps(item, separators=(",", ":")))
        size -= len(items[-1]) + 1
    return f'{{"version":0,"items":[{",".join(items)}]}}'


def loads() -> Iterator[Load]:
    for name, size in SIZES.items():
        text, keys = order_of(size), DATA_SIZE // size
        as_string, as_document = ["SET", KEY, text], ["JSON.SET", KEY, "$", text]
        if name == "3 KB":
            for write, read in ((as_string, ["GET", KEY]), (as_document, ["JSON.GET", KEY])):
                for command in (write, read):
                    yield Load(f"{command[0]}, {name}", [[command]], fill=[write], keys=keys)
        else:
            increment = ["JSON.NUMINCRBY", KEY, "$.version", "1"]
            yield Load(f"{increment[0]}, {name}", [[increment]], fill=[as_document], keys=keys)


def run(options: Options) -> Rows:
    """Whole JSON documents beside strings, and an increment in a small and a large one."""
    yield from replay(options, lineup(options), loads())
