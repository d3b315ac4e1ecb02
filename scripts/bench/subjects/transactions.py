"""Transactions and scripts, sent by valkey-benchmark 9, which takes a sequence of commands."""

from bench.client import send_all
from bench.generators import GET, benchmark
from bench.measure import Comparison, Rows, Sample
from bench.options import Options
from bench.replay import sha
from bench.servers import AOF, Servers, lineup, peer, running

LIMITER = """
local used = redis.call('INCR', KEYS[1])
if used == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end
if used > tonumber(ARGV[2]) then return 0 end
return 1
"""
READER = """
local value = redis.call('GET', KEYS[1])
if not value then return 0 end
return #value
"""

CALL_LIMITER = f"EVALSHA {sha(LIMITER)} 1 limit:__rand_int__ 60 100"

# An operation, and the number of its commands.
OPERATIONS = {
    "SET": ("SET key:__rand_int__ __data__", 1),
    "GET": (GET, 1),
    "MULTI, 5 SETs, EXEC": ("MULTI ; 5 SET key:__rand_int__ __data__ ; EXEC", 7),
    "EVALSHA: a rate limiter": (CALL_LIMITER, 1),
    "EVALSHA: only reads": (f"EVALSHA {sha(READER)} 1 key:__rand_int__", 1),
}


def run(options: Options) -> Rows:
    """MULTI and EVALSHA with and without pipelining, beside Valkey with AOF."""

    def send(servers: Servers, name: str, depth: int, count: int) -> Sample:
        (words, length), program = OPERATIONS[name], options.programs["valkey-benchmark"]
        requests = options.size(count) // length * length
        sample = benchmark(servers, f"-d 64 -- {words}", depth, requests, program=program)
        return {metric: rate / length for metric, rate in sample.items()}

    with running(lineup(options, peer(options, "valkey", AOF))) as group:
        compare = Comparison(options, group)
        for servers in group:
            send_all(servers.port, (["SCRIPT", "LOAD", script] for script in (LIMITER, READER)))
        for depth, count in ((1, 150_000), (16, 600_000)):
            for name in OPERATIONS:
                yield from compare.row(f"{name} -P {depth}", send, name, depth, count)
