#!/usr/bin/env python3
"""Gives Kvorum and a real Redis 7.2 or 7.4 the same random users, and compares ACL DRYRUN.

The replies of ACL SETUSER and ACL GETUSER are compared too. Requests are built from the argument
descriptions in Redis's own COMMAND DOCS, for every command that both servers have.
"""

import argparse
import collections
import re
import sys
from random import Random

from jobs.servers import Kvorum, Started, await_reply, free_port
from replies.connection import Connection, Reply

NAMES = ["a", "a1", "ab", "b", "b:1", "c", "a*", "*", ""]
PATTERNS = ["a*", "a?", "[ab]*", "b:*", "c", "*1", "*", "[^a]", "a\\*"]
WORDS = "on off nopass >x <x resetpass allkeys resetkeys allchannels resetchannels +@all -@all"
RARE_WORDS = "reset clearselectors allcommands nocommands +select|0 +get|a +nope %X~a #1 (+get"
REQUESTS_PER_USER = 50


def fields(reply: Reply) -> dict[str, Reply]:
    return {key.text: value for key, value in zip(reply.items[::2], reply.items[1::2], strict=True)}


def commands(docs: Reply) -> dict[str, tuple[Reply, ...]]:
    """The described arguments of each command and subcommand."""
    found: dict[str, tuple[Reply, ...]] = {}
    for name, doc in fields(docs).items():
        parts = fields(doc)
        if "subcommands" in parts:
            found.update(commands(parts["subcommands"]))
        else:
            found[name] = parts["arguments"].items if "arguments" in parts else ()
    return found


def words_of(rng: Random, argument: Reply, count: int) -> list[str]:
    """Random words for one argument. `count` is the value of every `numkeys`."""
    parts = fields(argument)
    flags = [flag.text for flag in parts["flags"].items] if "flags" in parts else []
    if "optional" in flags and rng.random() < 0.5:
        return []
    kind, words = parts["type"].text, []
    for position in range(count if "multiple" in flags else 1):
        if "token" in parts and (position == 0 or "multiple_token" in flags):
            words.append(parts["token"].text)
        if kind == "oneof":
            words += words_of(rng, rng.choice(parts["arguments"].items), count)
        elif kind == "block":
            for one in parts["arguments"].items:
                words += words_of(rng, one, count)
        elif parts["name"].text == "numkeys":
            words.append(str(count))
        elif kind in ("integer", "double", "unix-time"):
            words.append(rng.choice("01"))
        elif kind != "pure-token":
            words.append(rng.choice(NAMES))
    return words


def random_rule(rng: Random, names: list[str], categories: list[str]) -> str:
    name = rng.choice(names)
    choices = {
        rng.choice("++-") + "@" + rng.choice(categories): 6,
        rng.choice("+-") + rng.choice([name, name.upper(), name.split("|")[0]]): 4,
        rng.choice(["~", "%R~", "%W~", "%RW~"]) + rng.choice(PATTERNS[:-3] + PATTERNS[-2:]): 6,
        "%R~*": 0.3,
        "&" + rng.choice(PATTERNS): 2,
        rng.choice(WORDS.split()): 2,
        rng.choice(RARE_WORDS.split()): 0.3,
    }
    return rng.choices(list(choices), list(choices.values()))[0]


def random_user(rng: Random, names: list[str], categories: list[str]) -> list[str]:
    def rules() -> list[str]:
        first = rng.choice(["+@all", "+@all", "-@all"])
        return [first] + [random_rule(rng, names, categories) for _ in range(rng.randrange(7))]

    selectors = [f"({' '.join(rules())})" for _ in range(rng.choice([0, 0, 1, 2]))]
    return ["reset", *rules(), *selectors]


def compare(redis: Connection, kvorum: Connection, pairs: int, seed: int) -> int:
    """Prints the first differences, and returns their number."""
    rng = Random(seed)
    known = commands(kvorum.call("COMMAND", "DOCS"))
    arguments = commands(redis.call("COMMAND", "DOCS"))
    names = sorted(set(arguments) & set(known))
    categories = [category.text for category in redis.call("ACL", "CAT").items]
    outcomes: collections.Counter[str] = collections.Counter()
    differences: collections.Counter[str] = collections.Counter()
    while outcomes.total() < pairs:
        rules = random_user(rng, names, categories)
        batch = [["ACL", "SETUSER", "u", *rules], ["ACL", "GETUSER", "u"]]
        for name in rng.choices(names, k=REQUESTS_PER_USER):
            count = rng.randint(1, 3)
            words = [word for one in arguments[name] for word in words_of(rng, one, count)]
            batch.append(["ACL", "DRYRUN", "u", *name.split("|"), *words])
        expected, actual = redis.pipeline(batch), kvorum.pipeline(batch)
        for request, one, other in zip(batch, expected, actual, strict=True):
            if request[1] == "DRYRUN":
                outcomes["error" if one.kind == "-" else one.text.split()[-1]] += 1
            if one != other:
                subject = request[3] if request[1] == "DRYRUN" else request[1]
                differences[subject] += 1
                if differences[subject] == 1:
                    print(f"{rules}\n  {request}\n  Redis:  {one}\n  Kvorum: {other}")
    print(f"{outcomes.total()} pairs over {len(names)} commands: {dict(outcomes)}")
    print(f"{differences.total()} differences {dict(differences)}")
    return differences.total()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kvorum", default="target/release/kvorum", help="the program to test")
    parser.add_argument("--redis", default="redis-server", help="Redis 7.2 or 7.4")
    parser.add_argument("--pairs", type=int, default=100_000, help="pairs of rules and requests")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    port = free_port()
    reference = Started(options.redis, "--port", str(port), "--dir", "{folder}", "--save", "")
    with reference, Kvorum(options.kvorum, 1, []) as node:
        await_reply(port, re.compile("PONG"), "PING")
        redis = Connection(port)
        if not re.search(r"redis_version:7\.[24]", redis.call("INFO", "server").text):
            parser.error("--redis must be Redis 7.2 or 7.4: other versions have other replies")
        return int(compare(redis, Connection(node.ports[0]), options.pairs, options.seed) > 0)


if __name__ == "__main__":
    sys.exit(main())
