#!/usr/bin/env python3
"""Checks that the simulation of real nodes finds each fault of tests/mutants.toml.

It builds a copy of the source with all mutants, switches one on at a time, and runs seeds until one
of its test fails. Exits with 1 if a mutant survives.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NotRequired, TypedDict

ROOT = Path(__file__).resolve().parent.parent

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
    crate: NotRequired[str]
    test: str
    scenario: NotRequired[str]
    edits: list[Edit]


def write_copy(copy: Path, mutants: dict[str, Mutant]) -> None:
    """Writes only the files that differ, so that the next build is incremental."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    files = {name: (ROOT / name).read_bytes() for name in names if (ROOT / name).is_file()}
    for crate in {edit["file"].split("/")[0] for one in mutants.values() for edit in one["edits"]}:
        files[f"src/{crate}/lib.rs"] += SWITCH.encode()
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


def crate_of(mutant: Mutant) -> str:
    return mutant.get("crate", "simulation")


def build(copy: Path, crates: set[str]) -> dict[str, str]:
    """Returns the path of each crate's test binary."""
    command = ["cargo", "test", "--locked", "--no-run"]
    command += [f"--package=kvorum-{crate.replace('_', '-')}" for crate in crates]
    command += ["--message-format", "json-render-diagnostics"]
    built = subprocess.run(command, cwd=copy, stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode != 0:
        sys.exit("mutants.py: the mutated source does not compile")
    messages = map(json.loads, built.stdout.splitlines())
    return {
        message["target"]["name"].removeprefix("kvorum_"): message["executable"]
        for message in messages
        if message.get("executable")
    }


def run_test(binary: str, mutant: Mutant, variables: dict[str, str]) -> tuple[bool, str]:
    """Whether the mutant's test passes, and what it prints."""
    module = "" if "crate" in mutant else "simulation::"
    command = [binary, "--exact", "--nocapture", module + mutant["test"]]
    environment = os.environ | {"RUST_BACKTRACE": "0"} | variables
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return run.returncode == 0, run.stdout


def find(binary: str, name: str, mutant: Mutant, seconds: int) -> tuple[bool, str]:
    """Whether a seed fails in time, and only with the mutant; and what to say about it."""
    search = {"SIM_TO": "1000000", "SIM_SECONDS": str(seconds), "SIM_FAILURES": "1"}
    search |= {"SIM_MUTANT": name, "SIM_SCENARIO": mutant.get("scenario", "")}
    survives, output = run_test(binary, mutant, search)
    if "running 0 tests" in output:
        return False, f"NO SUCH TEST: {mutant['test']}"
    if "crate" in mutant and not survives:
        passes, _ = run_test(binary, mutant, {})
        return passes, "its unit test fails" + ("" if passes else " WITHOUT THE MUTANT TOO")
    failure = re.search(r"seed (\d+) FAILED.*\n.*panicked at .*\n(.*\n.*)", output)
    if not failure:
        return False, "SURVIVED" if "0 failed" in output else f"NO VERDICT: {output[-300:]}"
    seed, how = failure[1], " ".join(failure[2].split("note: ")[0].split())[:160]
    passes, _ = run_test(binary, mutant, {"SIM_FROM": seed, "SIM_TO": str(int(seed) + 1)})
    return passes, f"seed {seed}{'' if passes else ' FAILS WITHOUT THE MUTANT TOO'}: {how}"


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
    binaries, has_survivor = build(copy, set(map(crate_of, mutants.values()))), False
    for name in options.names or mutants:
        binary = binaries[crate_of(mutants[name])]
        is_found, verdict = find(binary, name, mutants[name], options.seconds)
        print(f"{name}: {verdict}", flush=True)
        has_survivor |= not is_found
    return int(has_survivor)


if __name__ == "__main__":
    sys.exit(main())
