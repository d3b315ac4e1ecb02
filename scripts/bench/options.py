"""The command line, and the programs that it names."""

import argparse
import math
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Collection
from pathlib import Path

DESCRIPTION = """\
Measures Kvorum beside other servers. They take turns, and figures are medians of the rounds.
Tables go to standard output, progress to standard error. Paths are relative to the repository.

examples:
  scripts/bench.sh programs programs-three sweep --maxmemory 8gb
  scripts/bench.sh sweep --match 'HSET.*small hash' --quick
  scripts/bench.sh one --peers valkey --match 'ET -P 1$'
  scripts/bench.sh builds elements --old /usr/bin/kvorum
  scripts/bench.sh all --write-docs

subjects:
"""
DEFAULT_SUBJECTS = ["one", "linger", "three", "memory"]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
EXAMPLES = "bare_server publish_load replay_load steady_load storage_load wait_load"

# Where to get the programs that are not built from this tree.
SOURCES = {
    "valkey": "install Valkey 9 (conda-forge's `valkey`), or name it with --valkey",
    "valkey-benchmark": "it must be beside valkey-server, or on the PATH",
    "redis": "install Debian's redis-server, or name it with --redis",
    "redis-benchmark": "install Debian's redis-tools",
    "kvrocks": "install Kvrocks (conda-forge's `kvrocks`)",
    "etcd": "install Debian's etcd-server",
    "etcdctl": "install Debian's etcd-client",
    "h2load": "install Debian's nghttp2-client",
    "openssl": "install Debian's openssl",
}


class Options(argparse.Namespace):
    scale: float
    match: re.Pattern[str]
    # The paths of the programs that the chosen subjects need.
    programs: dict[str, str]

    def size(self, full: int, quick: int | None = None) -> int:
        """A number of requests or keys. By default, --quick takes a tenth, but 20,000 at least."""
        count = (quick or max(full // 10, 20_000)) if self.quick else full
        return math.ceil(count * self.scale)

    def duration(self, full: float, quick: float) -> float:
        return (quick if self.quick else full) * self.scale


def list_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    def parse_list(text: str) -> list[str]:
        for word in (words := text.lower().split(",")):
            if word not in choices:
                raise argparse.ArgumentTypeError(f"{word!r} is not one of {', '.join(choices)}")
        return words

    return parse_list


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not 0 < kind(text) < math.inf:
            raise argparse.ArgumentTypeError("must be greater than 0")
        return kind(text)

    return number


def parse_regex(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def parse(summaries: dict[str, str], commands: Collection[str]) -> Options:
    parser = argparse.ArgumentParser(
        prog="bench.sh",
        usage="scripts/bench.sh [SUBJECT…] [OPTION…]",
        description=DESCRIPTION + "".join(f"  {name:16}{summaries[name]}\n" for name in summaries),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    subjects, count = list_of([*summaries, "all"]), positive(int)
    add = parser.add_argument_group("what to measure").add_argument
    add("subjects", nargs="*", type=subjects, metavar="SUBJECT",
        help=f"any above, or `all`, which takes hours (default: {' '.join(DEFAULT_SUBJECTS)})")
    add("--only", type=subjects, default=[], metavar="LIST", help="subjects, with commas")
    add("--match", type=parse_regex, default="", metavar="REGEX", help="only rows of such a name")
    add("--maxmemory", metavar="SIZE",
        help="also Kvorum with this limit, unless the subject sets its own")
    add("--old", metavar="FILE", help="also this build of Kvorum")
    add("--kvorum-args", default="", metavar="ARGS", help="more arguments for `kvorum server`")
    add("--old-args", metavar="ARGS", help="the same for --old (those of --kvorum-args)")
    add("--quick", action="store_true", help="a fifth to a tenth of the requests and keys")
    add("--rounds", type=count, metavar="N",
        help="rounds of each load (5, quick: 3); memory and eviction are measured once")
    add("--scale", type=positive(float), default=1.0, metavar="FACTOR",
        help="multiplies sizes and durations, for a trial run")
    add = parser.add_argument_group("files and programs").add_argument
    add("--output", type=Path, metavar="FILE", help="also writes the report to this file")
    add("--write-docs", action="store_true", help="updates the tables of the manual")
    add("--dir", type=Path, default=TARGET, help="for the servers' data (%(default)s)")
    add("--recordings", type=Path, default=TARGET / "recordings", metavar="DIR",
        help="the programs' traffic; a missing one is installed and recorded (%(default)s)")
    add("--kvorum", metavar="FILE", help="the binary to measure (a release build of this tree)")
    add("--valkey", default="valkey-server", metavar="FILE", help="Valkey 9 (%(default)s)")
    add("--redis", default="redis-server", metavar="FILE", help="Redis 7 or later (%(default)s)")
    add("--generators", type=Path, metavar="DIR", help="built programs of benches/ (builds them)")
    for name in EXAMPLES.split():
        add(f"--{name.replace('_', '-')}", metavar="FILE", help=f"a build of benches/{name}.rs")
    add = parser.add_argument_group("for some subjects").add_argument
    add("--peers", type=list_of(["valkey", "redis"]), default="valkey,redis", metavar="LIST",
        help="one: the servers to compare with (%(default)s)")
    add("--commands", type=list_of(commands), metavar="LIST", help="one: only these, as in set,get")
    add("--json-module", metavar="FILE", help="documents: also Valkey with this valkey-json")
    add("--pipeline", type=count, metavar="N", help="patterns, programs, sweep: the depth (16)")
    add("--clients-at", choices=("leader", "follower"), help="linear, etcd, replays (leader)")
    add("--trials", type=count, metavar="N", help="failover: faults of each kind (21, quick: 5)")
    add("--rate", type=count, metavar="N", help="writes a second: compaction 20000, latency 3000")
    add("--seconds", type=count, metavar="N",
        help="compaction: duration (120, quick: 30); resident: of each row (600, quick: 10)")
    options = parser.parse_intermixed_args(namespace=Options())
    names = sum(options.subjects, options.only) or DEFAULT_SUBJECTS
    options.subjects = list(summaries if "all" in names else dict.fromkeys(names))
    options.rounds = options.rounds or (3 if options.quick else 5)
    is_partial = options.match.pattern or options.commands or options.scale != 1
    if options.write_docs and is_partial:
        parser.error("--write-docs does not go with --match, --commands or --scale")
    return options


def find_programs(options: Options, names: Collection[str]) -> dict[str, str]:
    """Returns the programs' paths. Builds last, so that a missing program is reported at once."""
    paths, targets, missing = {}, [], []
    valkey_directory = os.path.dirname(options.valkey)
    for name in sorted(names):
        path = getattr(options, name, None)
        if name == "valkey-benchmark":
            path = shutil.which(name, path=valkey_directory)
        elif not path and options.generators and name in EXAMPLES.split():
            path = options.generators.absolute() / name
        if path or name in SOURCES:
            paths[name] = str(path or name)
            if not shutil.which(paths[name]):
                missing.append(f"cannot run {paths[name]}: {SOURCES.get(name, 'check the path')}")
        else:
            kind, directory = ("--bin", "") if name == "kvorum" else ("--example", "examples")
            targets += [kind, name]
            paths[name] = str(TARGET / "release" / directory / name)
    if missing:
        raise RuntimeError("\n".join(missing))
    # With an example, the other packages' dev-dependencies would enable the feature `simulation`.
    build = ["cargo", "build", "--release", "--locked", "--package", "kvorum"]
    if targets and subprocess.call([*build, *targets]):
        raise RuntimeError("the build failed")
    return paths
