"""Stream commands, with explicit ids so that both servers store the same."""

from random import Random

from replies.connection import Reply
from replies.family import KEYS, Command, Commands, Family, maybe, shuffled

GROUPS = ("g", "h", "")
CONSUMERS = ("c", "d")
POLICIES = ("KEEPREF", "DELREF", "ACKED")

# Fields of XINFO that depend on the clock or on Redis's storage, or that came after Redis 7.4.
IGNORED_FIELDS = ("idle", "inactive", "seen-time", "active-time", "nacked-count")
IGNORED_PREFIXES = ("radix-", "idmp-", "pids-", "iids-")

# Any time in milliseconds since 1970 is above this.
TIME_MIN = 10**11


class Ids:
    """Chooses ids near the end of the streams."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        # Names of entries have another form from these numbers on.
        self.ms = rng.choice((1, 1, 2**43 - 9, 2**64 - 30))
        self.seq = rng.choice((0, 0, 2**20 - 2))

    def new(self) -> str:
        self.ms = min(self.ms + self.rng.randrange(2), 2**64 - 1)
        return f"{self.ms}-{self.rng.choice(('*', self.seq + self.rng.randrange(3)))}"

    def near(self) -> str:
        ms = max(self.ms + 1 - int(self.rng.expovariate(0.25)), 0)
        return self.rng.choice((f"{ms}", f"{ms}-{self.seq + self.rng.randrange(3)}"))

    def several(self) -> Command:
        return [self.near() for _ in range(self.rng.randrange(1, 6))]

    def bound(self, extreme: str) -> str:
        return self.rng.choice((extreme, self.near(), f"({self.near()}"))


def trim_options(rng: Random, ids: Ids) -> Command:
    threshold = rng.choice((["MAXLEN", str(rng.randrange(12))], ["MINID", ids.near()]))
    threshold[1:1] = maybe(rng, 0.3, "=")
    return shuffled(rng, threshold, maybe(rng, 0.4, rng.choice(POLICIES)))


def entry_command(rng: Random, ids: Ids, key: str) -> Command:
    count = maybe(rng, 0.5, "COUNT", str(rng.randrange(4)))
    match rng.randrange(14):
        case 0:
            return ["XRANGE", key, ids.bound("-"), ids.bound("+"), *count]
        case 1:
            return ["XREVRANGE", key, ids.bound("+"), ids.bound("-"), *count]
        case 2:
            keys = rng.sample(KEYS, rng.randrange(1, 4))
            after = [rng.choice(("0", "$", "+", ids.near())) for _ in keys]
            return ["XREAD", *count, "STREAMS", *keys, *after]
        case 3:
            named = ids.several()
            counted = ["IDS", str(len(named)), *named]
            extended = [
                "XDELEX",
                key,
                *shuffled(rng, maybe(rng, 0.8, rng.choice(POLICIES)), counted),
            ]
            return rng.choice((["XDEL", key, *named], extended))
        case 4:
            return rng.choice((["XTRIM", key, *trim_options(rng, ids)], ["XLEN", key]))
        case 5:
            added = maybe(rng, 0.3, "ENTRIESADDED", str(rng.randrange(40)))
            deleted = maybe(rng, 0.2, "MAXDELETEDID", ids.near())
            return rng.choice((["XSETID", key, ids.near(), *added, *deleted], ["TYPE", key]))
        case 6:
            return ["XINFO", "STREAM", key, *maybe(rng, 0.7, "FULL", *count)]
        case _:
            options = maybe(rng, 0.1, "NOMKSTREAM") + maybe(rng, 0.15, *trim_options(rng, ids))
            fields = ["f", "v" * rng.choice((0, 1, 500))] * rng.randrange(1, 3)
            return ["XADD", key, *options, ids.new(), *fields]


def group_command(rng: Random, ids: Ids, key: str) -> Command:
    group, consumer = rng.choices(GROUPS, (6, 2, 1))[0], rng.choice(CONSUMERS)
    count = maybe(rng, 0.7, "COUNT", str(rng.randrange(1, 4)))
    start = [rng.choice(("0", "0", "$", ids.near()))]
    read = maybe(rng, 0.2, "ENTRIESREAD", str(rng.randrange(-1, 9)))
    idle = rng.choice(("0", "0", "0", "1000000"))
    match rng.randrange(16):
        case 0 | 1:
            return ["XGROUP", "CREATE", key, group, *start, *maybe(rng, 0.5, "MKSTREAM"), *read]
        case 2:
            words = rng.choice((["SETID", *start, *read], ["SETID", *start], ["DESTROY"]))
            return ["XGROUP", words[0], key, group, *words[1:]]
        case 3:
            return ["XGROUP", rng.choice(("CREATECONSUMER", "DELCONSUMER")), key, group, consumer]
        case 4:
            return ["XACK", key, group, *ids.several()]
        case 5:
            named = ids.several()
            policy = maybe(rng, 0.8, rng.choice(POLICIES))
            return ["XACKDEL", key, group, *policy, "IDS", str(len(named)), *named]
        case 6:
            span = [
                ids.bound("-"),
                ids.bound("+"),
                str(rng.randrange(5)),
                *maybe(rng, 0.4, consumer),
            ]
            return ["XPENDING", key, group, *maybe(rng, 0.7, *maybe(rng, 0.3, "IDLE", idle), *span)]
        case 7:
            flags = (maybe(rng, 0.3, flag) for flag in ("FORCE", "JUSTID"))
            last, retries = (
                maybe(rng, 0.2, "LASTID", ids.near()),
                maybe(rng, 0.2, "RETRYCOUNT", "7"),
            )
            options = shuffled(rng, *flags, last, retries, maybe(rng, 0.2, "IDLE", "2000000"))
            return ["XCLAIM", key, group, consumer, idle, *ids.several(), *options]
        case 8:
            options = count + maybe(rng, 0.3, "JUSTID")
            return ["XAUTOCLAIM", key, group, consumer, idle, ids.bound("-"), *options]
        case 9 | 10:
            return rng.choice((["XINFO", "GROUPS", key], ["XINFO", "CONSUMERS", key, group]))
        case _:
            keys = [key, *maybe(rng, 0.1, rng.choice([other for other in KEYS if other != key]))]
            after = [rng.choice((">", ">", ">", "0", ids.near())) for _ in keys]
            options = shuffled(rng, ["GROUP", group, consumer], count, maybe(rng, 0.1, "NOACK"))
            return ["XREADGROUP", *options, "STREAMS", *keys, *after]


def generate(rng: Random) -> Commands:
    ids = Ids(rng)
    yield ["SET", "text", "v"]
    while True:
        key = rng.choices((*KEYS, "text"), (30, 4, 4, 1))[0]
        if rng.random() < 0.02:
            yield rng.choice((["COPY", KEYS[0], key, "REPLACE"], ["RENAME", key, KEYS[1]]))
        yield rng.choice((entry_command, group_command))(rng, ids, key)


def comparable_form(reply: Reply) -> object:
    """A reply of XINFO without what the servers cannot agree on."""
    if reply.kind == ":" and int(reply.text) > TIME_MIN:
        return "a time"
    items = list(reply.items)
    if items and items[0].text in ("name", "length"):
        pairs = zip(items[::2], items[1::2], strict=True)
        kept = (pair for pair in pairs if pair[0].text not in IGNORED_FIELDS)
        items = [
            item for pair in kept if not pair[0].text.startswith(IGNORED_PREFIXES) for item in pair
        ]
    return (
        reply.kind,
        reply.text if not reply.items else "",
        [comparable_form(item) for item in items],
    )


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    name = command[0].upper()
    if name == "XINFO":
        return comparable_form(expected) == comparable_form(actual)
    if name == "XPENDING" and len(command) > 3 and expected.kind == actual.kind == "*":
        # The third item of each row is an idle time.
        rows = (
            [(*row.items[:2], *row.items[3:]) for row in one.items] for one in (expected, actual)
        )
        return next(rows) == next(rows)
    return expected == actual


def is_comparable(command: Command) -> bool:
    """Excludes automatic ids, waiting, and idle times that a sequence may or may not reach."""
    name, words = command[0].upper(), [word.upper() for word in command[1:]]
    idle = words[3:4] if name in ("XCLAIM", "XAUTOCLAIM") else []
    idle += [ms for word, ms in zip(words, words[1:], strict=False) if word == "IDLE"]
    is_timed = any(ms.isdecimal() and 0 < int(ms) < 1_000_000 for ms in idle)
    return not is_timed and not {"*", "BLOCK"} & set(words)


KEYWORDS = ("COUNT", "STREAMS", "MAXLEN", "MINID", "LIMIT", "IDS", "NOACK", "GROUP", "FULL")
KEYWORDS_AND_IDS = (*KEYWORDS, *POLICIES, "$", ">", "+", "-", "(", "0-0", "1-", "1-2-3", "(0-0")

FAMILY = Family("redis", generate, KEYWORDS_AND_IDS, is_equivalent, is_comparable)
