"""What JSON documents cost, beside the same text as a string."""

import json
import random
from collections.abc import Iterator

from bench.measure import Rows
from bench.options import Options
from bench.replay import KEY, Load, replay
from bench.servers import AOF_WITHOUT_REWRITE, lineup, peer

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
            continue
        new_item = '{"sku":"0123456789ab","title":"red steel lamp","price":19.5,"count":1}'
        append, pop = ["JSON.ARRAPPEND", KEY, "$.items", new_item], ["JSON.ARRPOP", KEY, "$.items"]
        insert = ["JSON.ARRINSERT", KEY, "$.items", "0", new_item]
        middle = f"$.items[{size // 200}]"
        for label, commands in {
            "JSON.GET of a field": [["JSON.GET", KEY, f"{middle}.title"]],
            "JSON.NUMINCRBY": [["JSON.NUMINCRBY", KEY, f"{middle}.count", "1"]],
            "JSON.ARRAPPEND and ARRPOP": [append, pop],
            "the same at the front": [insert, [*pop, "0"]],
        }.items():
            yield Load(f"{label}, {name}", [commands], fill=[as_document], keys=keys)


def run(options: Options) -> Rows:
    """Whole JSON documents beside strings, and paths in a small and a large one."""
    flags = f"{AOF_WITHOUT_REWRITE} --loadmodule {options.json_module}"
    peers = [peer(options, "valkey", flags)] if options.json_module else []
    yield from replay(options, lineup(options, *peers), loads())
