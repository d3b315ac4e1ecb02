#!/usr/bin/env python3
"""Prints the licences of what is built into the program, for one target: notices.py TARGET

The crates' own texts are printed, each once. Kvorum's is the Apache License, so its copies are left out.
"""

import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
APACHE = "Apache License\n"


def built_in(metadata):
    """The ids of all crates that Kvorum needs when it runs."""
    # `cargo metadata` also resolves the features that only tests enable.
    command = ["cargo", "tree", "--locked", "--package=kvorum", "--edges=normal", "--prefix=none", "--target", sys.argv[1]]
    tree = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, cwd=ROOT).stdout
    needed = {tuple(line.split()[:2]) for line in tree.splitlines()}
    return {it["id"] for it in metadata["packages"] if it["source"] and (it["name"], "v" + it["version"]) in needed}


def texts(folder):
    """What a crate's folder says of licences; jemalloc's are one folder further down."""
    names = ("LICEN[CS]E*", "COPYING*", "COPYRIGHT*", "NOTICE*", "*/COPYING*")
    files = sorted({path for name in names for path in folder.glob(name) if path.is_file()})
    found = [path.read_text(encoding="utf-8", errors="replace").strip() for path in files]
    return [text for text in found if APACHE not in text[:200]]


def main():
    command = ["cargo", "metadata", "--format-version=1", "--locked", "--filter-platform", sys.argv[1]]
    printed = subprocess.run(command, check=True, stdout=subprocess.PIPE, cwd=ROOT).stdout
    metadata = json.loads(printed)
    wanted = built_in(metadata)
    crates_of = {}
    print("Kvorum is under the Apache License 2.0, at the end of this file. Built into it are:\n")
    for package in sorted(metadata["packages"], key=lambda package: package["name"]):
        if package["id"] in wanted:
            name = f"{package['name']} {package['version']}"
            print(f"  {name} ({package['license']})")
            for text in texts(Path(package["manifest_path"]).parent):
                crates_of.setdefault(text, []).append(name)
    for text, crates in crates_of.items():
        print(f"\n{'-' * 80}\n{', '.join(crates)}:\n\n{text}")
    print(f"\n{'-' * 80}\nKvorum, and each crate above that names this licence:\n")
    print((ROOT / "LICENSE").read_text(encoding="utf-8"), end="")


main()
