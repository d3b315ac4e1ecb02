"""The load from which scripts/package/profile.sh makes the compiler's profile.

It replays none of the programs, so their figures show whether the profile fits other traffic.
"""

import copy
import itertools
import json
import signal
from collections.abc import Iterable

from bench.measure import Phases, Rows, take_turns
from bench.options import Options
from bench.replay import KEY, VALUE, Load, Operation, Player
from bench.servers import Servers, kvorum
from bench.subjects import sweep
from bench.subjects.patterns import LIMITER, PATTERNS

ID = "id:__sequence__"
DOCUMENT = json.dumps({f"field{number}": VALUE[number:] for number in range(12)})

CACHE: list[Operation] = [
    *([["GET", KEY]] for _ in range(4)),
    [["SET", KEY, VALUE]],
    [["SETEX", KEY, 600, DOCUMENT], ["MGET", KEY, ID], ["EXPIRE", KEY, 600]],
    [["SET", ID, 1, "NX", "PX", 1_000], ["INCR", ID], ["TTL", ID], ["DEL", ID]],
    [["EVAL", LIMITER, 1, ID, 1_000]],
]
QUEUE: list[Operation] = [
    [["MULTI"], ["SADD", "all", "q"], ["LPUSH", "q", DOCUMENT], ["EXEC"], ["BRPOP", "p", "q", 1]],
    [["MULTI"], ["ZADD", "due", "__rand_int__", KEY], ["HSET", KEY, "job", DOCUMENT], ["EXEC"]],
    [["HGETALL", KEY], ["EXPIRE", KEY, 600], ["INCRBY", "done", 1], ["EXISTS", ID]],
    [["WATCH", ID], ["MULTI"], ["ZREM", "due", KEY], ["HDEL", KEY, "job"], ["EXEC"]],
    [["MULTI"], ["SETEX", ID, 600, VALUE], ["PUBLISH", ID, VALUE], ["EXEC"]],
]
MIXES = (Load("a cache", CACHE, keys=2_000), Load("a queue", QUEUE, keys=20))

SETUPS = ((1, ""), (3, ""), (3, "--maxmemory 1gb"), (3, "--level quorum"), (3, "--level linear"))


def play(player: Player, loads: Iterable[Load], seconds: float) -> None:
    for load in loads:
        # They use the same keys for different types.
        player.filled_with = None
        player.run_round(load, player.size_round(load, seconds))


def run(options: Options) -> Rows:
    """The load of a profile-guided build: common commands in each set-up, and all others once."""

    def phases(servers: Servers) -> Phases:
        name = f"N={servers.nodes} {servers.flags}".strip()
        roles = ("leader", "follower")[: servers.nodes]
        with servers:
            for role, depth in itertools.product(roles, (1, 16)):
                variant = copy.copy(options)
                variant.clients_at, variant.pipeline = role, depth
                play(Player(variant, servers), MIXES, 0.5)
            player = Player(options, servers)
            play(player, PATTERNS, 0.1)
            # The compiler makes what has never run small, not fast.
            for shape in sweep.shapes() if servers.nodes == 1 else ():
                player.filled_with = None
                for load in sweep.loads(shape):
                    player.run_round(load, min(load.count_max, 100))
            yield name, {"CPU seconds": servers.cpu_seconds()}
            # A process writes its counts when it exits.
            servers.end(signal.SIGTERM)

    for nodes, flags in SETUPS:
        yield from take_turns([kvorum(options, "Kvorum", flags, nodes)], phases, 1)
