"""The recipes of docs/recipes.md: a `linear` keyspace for a library, in a cluster of another level.

A job passes with its recipe only if every key that its library writes is in that keyspace.
"""

import contextlib
import pathlib
import re
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

from .servers import ask

PAGE = pathlib.Path(__file__).resolve().parents[2] / "docs" / "recipes.md"
END = "end of the job"

# The jobs of each row, and a pattern of their keys that may stay outside of the keyspace.
RECIPES = {
    "redis-py's `Lock`": ("redis-py-lock", ""),
    "python-redis-lock": ("python-redis-lock", ""),
    "Redlock for Node.js": ("redlock", ""),
    # The job also uses Symfony's cache and rate limiter.
    "Symfony Lock": ("symfony", r"\0tags.*|.|[0-9a-f]{40}|login-ann|symfony_check_support_time"),
    "arq": ("arq", ""),
    "Bee-Queue": ("bee-queue", ""),
    "Bull and BullMQ": ("bull bullmq", ""),
    "Celery": ("celery celery-results", r".*\.reply\.celery\.pidbox"),
    "Dramatiq": ("dramatiq", r"[0-9a-f]{32}"),
    "Huey": ("huey", ""),
    "Laravel": ("laravel-predis laravel-phpredis", ""),
    "node-resque": ("node-resque", ""),
    "RQ": ("rq", r"rq_job:.*"),
    "Sidekiq": ("sidekiq rusty-sidekiq", r"stat:.*|processes|[^:]+:\d+:\w+(:work\w*)?"),
    "Symfony Messenger": ("symfony-messenger", ""),
}


@dataclass(frozen=True)
class Recipe:
    prefixes: tuple[str, ...]
    other_keys: str


def read_recipes() -> dict[str, Recipe]:
    """The recipe of each job that has one."""
    rows = dict(re.findall(r"^\| (.+?) \| (`.+?`) \|", PAGE.read_text(), re.MULTILINE))
    if untested := rows.keys() ^ RECIPES.keys():
        raise RuntimeError(f"{PAGE.name} and {__file__} differ in {', '.join(sorted(untested))}")
    return {
        job: Recipe(tuple(rows[library].replace("`", "").split()), other_keys)
        for library, (jobs, other_keys) in RECIPES.items()
        for job in jobs.split()
    }


def create_keyspace(program: str, port: int, recipe: Recipe) -> None:
    first, *further = recipe.prefixes
    for words in [[first, "LEVEL", "linear"], *([prefix, "WITH", first] for prefix in further)]:
        command = [program, "keyspace", "create", *words, "--port", str(port)]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{' '.join(words)}: {done.stderr.decode().strip()}")


@contextlib.contextmanager
def written_keys(port: int) -> Iterator[set[str]]:
    """A set that gets the names of the keys which have changed, when the block ends."""
    keys: set[str] = set()
    ask(port, "CONFIG", "SET", "notify-keyspace-events", "KA")
    with socket.create_connection(("127.0.0.1", port), timeout=30) as server:
        server.sendall(b"PSUBSCRIBE __keyspace@*\r\n")
        lines = server.makefile(errors="replace")
        lines.readline()
        yield keys
        ask(port, "PUBLISH", "__keyspace@", END)
        while (line := lines.readline().rstrip()) not in (END, ""):
            keys.update(re.findall(r"^__keyspace@\d+__:(.*)", line))


def check_keys(recipe: Recipe, keys: set[str]) -> None:
    outside = {key for key in keys if not key.startswith(recipe.prefixes)}
    if outside == keys:
        raise RuntimeError("no key of the keyspace was written")
    if missed := sorted(key for key in outside if not re.fullmatch(recipe.other_keys, key)):
        raise RuntimeError(f"the recipe lacks {missed[:10]}")
