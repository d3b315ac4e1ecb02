#!/usr/bin/env python3
"""Checks that the simulation of real nodes finds each fault of tests/mutants.toml.

It builds a copy of the source with all mutants, switches one on at a time, and runs seeds until one
fails. Exits with 1 if a mutant survives.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import TypedDict

ROOT = Path(__file__).resolve().parent.parent
TEST = "simulation::seeds::cluster_keeps_its_promises_whatever_fails"

SWITCH = """
fn is_mutant(name: &str) -> bool {
    static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var("SIM_MUTANT").unwrap_or_default()) == name
}
"""


class Edit(TypedDict):
    file: str
    find: str
    replace: str


class Mutant(TypedDict):
    fault: str
    scenario: str
    edits: list[Edit]


def write_copy(copy: Path, mutants: dict[str, Mutant]) -> None:
    """Writes only the files that differ, so that the next build is incremental."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    files = {name: (ROOT / name).read_bytes() for name in names if (ROOT / name).is_file()}
    files["src/lib.rs"] += SWITCH.encode()
    for name, mutant in mutants.items():
        for edit in mutant["edits"]:
            path = f"src/{edit['file']}"
            new = edit["replace"].replace("MUTANT", f'crate::is_mutant("{name}")')
            files[path] = files[path].replace(edit["find"].encode(), new.encode())
    for name, content in files.items():
        target = copy / name
        if not target.exists() or target.read_bytes() != content:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)


def build(copy: Path) -> str:
    """Returns the path of the test binary."""
    command = ["cargo", "test", "--locked", "--lib", "--no-run"]
    command += ["--message-format", "json-render-diagnostics"]
    built = subprocess.run(command, cwd=copy, stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode != 0:
        sys.exit("mutants.py: the mutated source does not compile")
    messages = map(json.loads, built.stdout.splitlines())
    return next(str(message["executable"]) for message in messages if message.get("executable"))


def find(binary: str, name: str, mutant: Mutant, seconds: int) -> str | None:
    """The first seed that fails, and how; None if the time is over before."""
    variables = {
        "SIM_MUTANT": name,
        "SIM_SCENARIO": mutant["scenario"],
        "SIM_TO": "1000000",
        "SIM_SECONDS": str(seconds),
        "SIM_FAILURES": "1",
        "RUST_BACKTRACE": "0",
    }
    command = [binary, "--exact", "--nocapture", TEST]
    run = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    failure = re.search(r"^(seed \d+) FAILED.*\n.*panicked at .*\n(.*\n.*)", run.stdout, re.M)
    return failure and f"{failure[1]}: {' '.join(failure[2].split()):.200}"


def main() -> int:
    mutants: dict[str, Mutant] = tomllib.loads((ROOT / "tests/mutants.toml").read_text())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(mutants)}")
    parser.add_argument("--seconds", type=int, default=600, help="how long to search for each")
    options = parser.parse_args()
    if unknown := set(options.names) - set(mutants):
        parser.error(f"no such mutant: {', '.join(sorted(unknown))}")
    copy = ROOT / "target/mutants"
    write_copy(copy, mutants)
    binary, has_survivor = build(copy), False
    for name in options.names or mutants:
        found = find(binary, name, mutants[name], options.seconds)
        print(f"{name}: {found or 'SURVIVED'}", flush=True)
        has_survivor |= found is None
    return int(has_survivor)


if __name__ == "__main__":
    sys.exit(main())
