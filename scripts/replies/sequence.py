"""Runs one random sequence of commands on two servers, and finds the first difference."""

from contextlib import closing
from dataclasses import dataclass
from random import Random

from replies.connection import Connection, Reply
from replies.family import Command, Family

CORRUPTED_SHARE = 0.25
BAD_WORDS = ("", "x", "0", "1", "2", "-1", "1.5", "inf", "nan", "4294967296", "9" * 19)
NOT_RUN = Reply("-", "the command was not run as it was generated")

# A write of this key follows each command, and its event ends the command's events.
MARKER_KEY = "{a}marker"
SCRIPT = "return redis.pcall(unpack(ARGV))"


@dataclass(frozen=True)
class Difference:
    """The outcomes of the last of `commands`."""

    commands: list[Command]
    expected: str
    actual: str


class ObservedServer:
    """An emptied server, with a client and a subscriber to its keyspace events."""

    def __init__(self, port: int, protocol: int, database: int) -> None:
        self.client, self.subscriber = Connection(port), Connection(port)
        self.client.call("HELLO", str(protocol))
        self.client.call("SELECT", str(database))
        self.client.call("FLUSHALL")
        self.client.call("CONFIG", "SET", "notify-keyspace-events", "EAmn")
        self.subscriber.call("PSUBSCRIBE", "__keyevent@*")

    def close(self) -> None:
        self.client.close()
        self.subscriber.close()

    def run(self, requests: list[Command]) -> tuple[Reply, list[str]]:
        """Returns the reply to the last request, or the only one inside EXEC's, and the events."""
        reply = self.client.pipeline(requests)[-1]
        if requests[-1] == ["EXEC"] and len(reply.items) == 1:
            reply = reply.items[0]
        self.client.call("SET", MARKER_KEY, "")
        events = []
        while True:
            _, _, channel, key = (item.text for item in self.subscriber.read().items)
            event = f"{channel.removeprefix('__keyevent')} {key}"
            if key != MARKER_KEY:
                # Redis reports a miss for each time that it looks a key up.
                if not (channel.endswith(":keymiss") and event in events):
                    events.append(event)
            elif channel.endswith(":set"):
                return reply, events


def corrupt(rng: Random, command: Command, family: Family) -> Command:
    """Inserts, replaces, removes or repeats arguments."""
    name, *words = command
    for _ in range(rng.choice((1, 1, 2))):
        start = rng.randrange(len(words) + 1)
        word = rng.choice(rng.choice((BAD_WORDS, family.keywords)))
        match rng.randrange(6):
            case 0:
                words.insert(start, word)
            case 1 | 2:
                words[start : start + 1] = [word]
            case 3:
                del words[start : start + rng.choice((1, 1, 2, 9))]
            case 4:
                words += words[start : start + rng.randrange(1, 5)]
            case _:
                name, words = name.lower(), [word.lower() for word in words]
    return [name, *words]


def wrap(rng: Random, command: Command) -> list[Command]:
    """The requests that run a command: mostly itself, else a transaction or a script."""
    match rng.randrange(10):
        case 0:
            return [["MULTI"], command, ["EXEC"]]
        case 1:
            return [["EVAL", SCRIPT, "0", *command]]
        case _:
            return [command]


def compare_sequence(
    family: Family, ports: tuple[int, int], protocol: int, seed: int, length: int
) -> Difference | None:
    """`ports` are those of the reference server and of Kvorum."""
    rng = Random(seed)
    commands = family.generate(rng)
    # Outside database 0, Kvorum renames the keys that it finds by a command's key specs.
    database = seed % 2
    with (
        closing(ObservedServer(ports[0], protocol, database)) as reference,
        closing(ObservedServer(ports[1], protocol, database)) as kvorum,
    ):
        sent: list[Command] = []
        command, count = next(commands), 0
        while count < length:
            is_corrupted = rng.random() < CORRUPTED_SHARE
            if is_corrupted:
                command = corrupt(rng, command, family)
            if not family.is_comparable(command):
                command = commands.send(NOT_RUN)
                continue
            requests = [command] if is_corrupted else wrap(rng, command)
            sent += requests
            count += 1
            expected, expected_events = reference.run(requests)
            actual, actual_events = kvorum.run(requests)
            shown = sent[:-1] if requests[-1] == ["EXEC"] else sent
            if not family.is_equivalent(command, expected, actual):
                return Difference(shown, str(expected), str(actual))
            if expected_events != actual_events:
                return Difference(shown, f"events {expected_events}", f"events {actual_events}")
            command = commands.send(NOT_RUN if is_corrupted else expected)
    return None
