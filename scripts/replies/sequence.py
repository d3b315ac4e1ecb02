"""Runs one random sequence of commands on two servers, and finds the first difference."""

from collections.abc import Container
from contextlib import closing
from dataclasses import dataclass
from random import Random

from replies.connection import TIMEOUT_SECONDS, Connection, Reply
from replies.family import Command, Family

CORRUPTED_SHARE = 0.25
BAD_WORDS = ("", "x", "0", "1", "2", "-1", "1.5", "inf", "nan", "4294967296", "9" * 19)
NOT_RUN = Reply("-", "the command was not run as it was generated")

# A write of this key follows each command, and its event ends the command's events.
MARKER_KEY = "{a}marker"
LATE_EVENT_SECONDS = 1
SCRIPT = "return redis.pcall(unpack(ARGV))"


@dataclass(frozen=True)
class Difference:
    """The outcomes of the last of `commands`."""

    commands: list[Command]
    expected: str
    actual: str


@dataclass(frozen=True)
class Setup:
    # Those of the reference server and of Kvorum.
    ports: tuple[int, int]
    protocol: int
    # If so, no script has undeclared keys, and the events of several shards come in any order.
    is_sharded: bool
    has_transactions: bool


class ObservedServer:
    """An emptied server, with a client and a subscriber to its keyspace events."""

    def __init__(self, port: int, setup: Setup, database: int) -> None:
        self.client, self.subscriber = Connection(port), Connection(port)
        self.client.call("HELLO", str(setup.protocol))
        self.client.call("SELECT", str(database))
        self.client.call("FLUSHALL")
        self.client.call("CONFIG", "SET", "notify-keyspace-events", "EAmn")
        self.subscriber.call("PSUBSCRIBE", "__keyevent@*")

    def close(self) -> None:
        self.client.close()
        self.subscriber.close()

    def run(
        self, requests: list[Command], events_min: int = 0, ignored: Container[str] = ()
    ) -> tuple[Reply, list[str]]:
        """Returns the reply to the last request, or the only one inside EXEC's, and the events."""
        reply = self.client.pipeline(requests)[-1]
        if requests[-1] == ["EXEC"] and len(reply.items) == 1:
            reply = reply.items[0]
        self.client.call("SET", MARKER_KEY, "")
        events: list[str] = []
        is_marked = False
        # The marker may overtake the events of other shards.
        while not is_marked or len(events) < events_min:
            self.subscriber.socket.settimeout(LATE_EVENT_SECONDS if is_marked else TIMEOUT_SECONDS)
            try:
                _, _, channel, key = (item.text for item in self.subscriber.read().items)
            except TimeoutError:
                return reply, [*events, "(timed out)"]
            event = f"{channel.removeprefix('__keyevent')} {key}"
            if key == MARKER_KEY:
                is_marked |= channel.endswith(":set")
            # Redis reports a miss for each time that it looks a key up.
            elif not (channel.endswith(":keymiss") and (event in events or event in ignored)):
                events.append(event)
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


def wrap(rng: Random, setup: Setup, command: Command, earlier: list[Command]) -> list[Command]:
    """The requests that run a command: mostly itself, else a transaction or a script."""
    match rng.randrange(10):
        case 0 if setup.has_transactions:
            return [["MULTI"], command, ["EXEC"]]
        case 1 if not setup.is_sharded:
            return [["EVAL", SCRIPT, "0", *command]]
        case 1 | 2 if setup.has_transactions and setup.is_sharded and earlier:
            # The transaction fails if the command between changes a watched key.
            between, *queued = rng.choices(earlier, k=rng.randrange(1, 5))
            if between[0] in ("PFCOUNT", "PFMERGE"):
                # In Redis, even those that change no register count as changes.
                between = ["DEL", between[1]]
            return [["WATCH", *between[1:]], between, ["MULTI"], *queued, command, ["EXEC"]]
        case _:
            return [command]


def is_equivalent(family: Family, requests: list[Command], expected: Reply, actual: Reply) -> bool:
    if requests[-1] != ["EXEC"]:
        return family.is_equivalent(requests[0][3 * (requests[0][0] == "EVAL") :], expected, actual)
    queued = requests[requests.index(["MULTI"]) + 1 : -1]
    if len(queued) == 1 or not len(expected.items) == len(actual.items) == len(queued):
        return family.is_equivalent(queued[-1], expected, actual)
    return all(map(family.is_equivalent, queued, expected.items, actual.items))


def compare_sequence(family: Family, setup: Setup, seed: int, length: int) -> Difference | None:
    """Stops at the first difference."""
    rng = Random(seed)
    commands = family.generate(rng)
    # Outside database 0, Kvorum renames the keys that it finds by a command's key specs.
    database = seed % 2
    with (
        closing(ObservedServer(setup.ports[0], setup, database)) as reference,
        closing(ObservedServer(setup.ports[1], setup, database)) as kvorum,
    ):
        sent: list[Command] = []
        intact: list[Command] = []
        # The previous request may have missed a key twice, and the marker may overtake the second.
        late: set[str] = set()
        command, count = next(commands), 0
        while count < length:
            is_corrupted = rng.random() < CORRUPTED_SHARE
            if is_corrupted:
                command = corrupt(rng, command, family)
            if not family.is_comparable(command):
                command = commands.send(NOT_RUN)
                continue
            requests = [command] if is_corrupted else wrap(rng, setup, command, intact[-8:])
            intact += [] if is_corrupted else [command]
            sent += requests
            count += 1
            expected, expected_events = reference.run(requests)
            ignored = late.difference(expected_events) if setup.is_sharded else set()
            actual, actual_events = kvorum.run(requests, len(expected_events), ignored)
            if setup.is_sharded:
                late = set(expected_events)
                expected_events, actual_events = sorted(expected_events), sorted(actual_events)
            shown = sent[:-1] if requests[-1] == ["EXEC"] else sent
            if not is_equivalent(family, requests, expected, actual):
                return Difference(shown, str(expected), str(actual))
            if expected_events != actual_events:
                return Difference(shown, f"events {expected_events}", f"events {actual_events}")
            command = commands.send(NOT_RUN if is_corrupted or len(requests) > 3 else expected)
    return None
