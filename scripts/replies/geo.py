"""The geo commands. A sequence stays around one place, at one scale from metres to the globe."""

import math
from dataclasses import replace
from random import Random

from replies.connection import Reply
from replies.family import KEYS, Command, Commands, Family, maybe, shuffled

LATITUDE_MAX = 85.05112878
METERS_PER_DEGREE = 111_000
UNITS = {"m": 1.0, "KM": 1000.0, "ft": 0.3048, "mi": 1609.34}
MEMBERS = [f"m{number}" for number in range(40)]

# Each has a name of its own, because Redis leaves the order of equally distant members open.
EDGES = (("180", "12.5", "east"), ("-180", "-3", "west"), ("7", str(LATITUDE_MAX), "north"))

# It gets distances as scores, which all decode to nearly the same position. So it is not searched.
DISTANCES_KEY = "distances"


class Region:
    """The part of the map that a sequence uses."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.longitude = rng.choice((rng.uniform(-180, 180), rng.uniform(-180, 180), 180, 0))
        self.latitude = rng.choice((rng.uniform(-85, 85), rng.uniform(-85, 85), 66, -80, 84, 0))
        self.size_m = 10 ** rng.uniform(2.5, 7.5)

    def position(self) -> Command:
        degrees = self.size_m / METERS_PER_DEGREE
        south, north = max(self.latitude - degrees, -85), min(self.latitude + degrees, 85)
        east = self.rng.uniform(-degrees, degrees) / math.cos(math.radians(self.latitude))
        longitude = (self.longitude + east + 180) % 360 - 180
        return [f"{longitude:.7f}", f"{self.rng.uniform(south, north):.7f}"]

    def lengths(self, count: int) -> Command:
        """So many lengths, and their unit."""
        unit, unit_m = self.rng.choice(list(UNITS.items()))
        sizes = (self.size_m * 10 ** self.rng.uniform(-1, 0.6) / unit_m for _ in range(count))
        return [*(f"{size:.6g}" for size in sizes), unit]


def geoadd(rng: Random, region: Region, key: str) -> Command:
    options = shuffled(rng, maybe(rng, 0.3, rng.choice(("NX", "XX"))), maybe(rng, 0.3, "CH"))
    names = rng.choices(MEMBERS, k=rng.choice((1, 2, 30)))
    triples = [word for name in names for word in (*region.position(), name)]
    return ["GEOADD", key, *options, *triples, *maybe(rng, 0.1, *rng.choice(EDGES))]


def search(rng: Random, region: Region, key: str) -> Command:
    limit = ["COUNT", str(rng.randrange(1, 12)), *maybe(rng, 0.4, "ANY")]
    options = [maybe(rng, 0.4, *limit), maybe(rng, 0.4, rng.choice(("ASC", "DESC")))]
    stores, stores_distances = rng.random() < 0.25, rng.random() < 0.5
    destination = DISTANCES_KEY if stores_distances else rng.choice(KEYS[1:])
    if not stores:
        options += [maybe(rng, 0.4, word) for word in ("WITHDIST", "WITHHASH", "WITHCOORD")]
    by_member = rng.random() < 0.5
    center = [rng.choice(MEMBERS)] if by_member else region.position()
    if rng.random() < 0.4:
        name = "GEORADIUSBYMEMBER" if by_member else "GEORADIUS"
        if stores:
            options.append(["STOREDIST" if stores_distances else "STORE", destination])
        elif rng.random() < 0.5:
            name += "_RO"
        return [name, key, *center, *region.lengths(1), *shuffled(rng, *options)]
    options.append(["FROMMEMBER" if by_member else "FROMLONLAT", *center])
    options.append(rng.choice((["BYRADIUS", *region.lengths(1)], ["BYBOX", *region.lengths(2)])))
    if not stores:
        return ["GEOSEARCH", key, *shuffled(rng, *options)]
    options.append(["STOREDIST"] if stores_distances else [])
    return ["GEOSEARCHSTORE", destination, key, *shuffled(rng, *options)]


def generate(rng: Random) -> Commands:
    region = Region(rng)
    yield ["SET", "text", "v"]
    while True:
        key = rng.choices((*KEYS, "text"), (20, 4, 4, 1))[0]
        names = rng.choices([*MEMBERS, *(edge[2] for edge in EDGES)], k=3)
        match rng.randrange(16):
            case 0 | 1 | 2:
                yield geoadd(rng, region, key)
            case 3:
                yield [rng.choice(("GEOPOS", "GEOHASH")), key, *names[: rng.randrange(4)]]
            case 4:
                yield ["GEODIST", key, *names[:2], *maybe(rng, 0.7, rng.choice(list(UNITS)))]
            case 5:
                yield ["ZRANGE", rng.choice((key, DISTANCES_KEY)), "0", "-1", "WITHSCORES"]
            case 6:
                yield rng.choice((["ZREM", key, *names], ["DEL", rng.choice(KEYS[1:])]))
            case _:
                yield search(rng, region, key)


def with_fixed_notation(reply: Reply) -> Reply:
    """Rewrites Redis 8's coordinates as Redis 7, Valkey and Kvorum print them."""
    if len(reply.items) == 2 and all(is_number(item) for item in reply.items):
        texts = (f"{float(item.text):.17f}".rstrip("0").rstrip(".") for item in reply.items)
        pairs = zip(reply.items, texts, strict=True)
        return replace(reply, items=tuple(replace(item, text=text) for item, text in pairs))
    return replace(reply, items=tuple(map(with_fixed_notation, reply.items)))


def with_parsed_numbers(reply: Reply) -> Reply:
    """Redis's digits of a score are not always the shortest ones."""
    text = repr(float(reply.text)) if is_number(reply) else reply.text
    return replace(reply, text=text, items=tuple(map(with_parsed_numbers, reply.items)))


def is_number(reply: Reply) -> bool:
    return reply.kind in "$," and reply.text.lstrip("-")[:1].isdecimal() and " " not in reply.text


def is_equivalent(command: Command, expected: Reply, actual: Reply) -> bool:
    if command[0].upper() == "ZRANGE":
        return with_parsed_numbers(expected) == with_parsed_numbers(actual)
    has_coordinates = {"GEOPOS", "WITHCOORD"} & {word.upper() for word in command}
    return actual in (expected, with_fixed_notation(expected) if has_coordinates else expected)


KEYWORDS = (
    *("NX", "XX", "CH", "GT", "ANY", "COUNT", "ASC", "WITHDIST", "STORE", "STOREDIST", "km"),
    *("FROMMEMBER", "FROMLONLAT", "BYRADIUS", "BYBOX", "181", "-86", "1e400"),
)

FAMILY = Family("redis", generate, KEYWORDS, is_equivalent)
