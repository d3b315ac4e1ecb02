#!/usr/bin/env python3
"""Writes the manual as it is shipped, with the files that it links to: manual.py DIRECTORY

The files of scripts/package go to `deploy`, and the pages name them there. A link to a source file
becomes plain text. A link to a file that exists nowhere is an error.
"""

import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPIED = ("README.md", "CHANGELOG.md", "LICENSE", "compose.yaml", "docs/**/*.md", "docs/**/*.png")
DEPLOYED = ("*.yaml", "*.yml", "*.json", "*.toml", "*.cfg", "*.env", "*.service", "*.timer")
LINK = re.compile(r"\[([^\[\]]*)\]\(([^):#]+)(?:#[^)]*)?\)")

DOCKERFILE_HEAD = """\
# Runs the program `kvorum` of this directory on slim Debian, as an unprivileged user.
#
#   docker build -t kvorum .
#
# With the Debian package, first copy this directory, and /usr/bin/kvorum into the copy.

"""


def shipped_files() -> dict[Path, Path]:
    """Maps each file of the checkout that is shipped to its path in the manual."""
    files = {path: path.relative_to(ROOT) for name in COPIED for path in ROOT.glob(name)}
    for name in DEPLOYED:
        files |= {path: Path("deploy", path.name) for path in ROOT.glob(f"scripts/package/{name}")}
    return files


def rename_paths(text: str, files: dict[Path, Path]) -> str:
    for source, shipped in files.items():
        text = text.replace(str(source.relative_to(ROOT)), str(shipped))
    return text


def unlink_sources(page: Path, files: dict[Path, Path]) -> str:
    """The text of `page`, without links to files that are not shipped."""

    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link[2]).resolve()
        if not target.exists():
            sys.exit(f"manual.py: {page.relative_to(ROOT)} has a dead link: {link[0]}")
        return link[0] if target in files else link[1]

    return LINK.sub(replace, page.read_text(encoding="utf-8"))


def dockerfile() -> str:
    """The last stage of the checkout's Dockerfile, with the shipped program instead of a build."""
    _, keyword, stage = (ROOT / "Dockerfile").read_text(encoding="utf-8").rpartition("\nFROM ")
    return DOCKERFILE_HEAD + keyword.lstrip() + re.sub(r"--from=build \S*/", "", stage)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    manual, files = Path(sys.argv[1]), shipped_files()
    for source, shipped in files.items():
        target = manual / shipped
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix == ".md":
            target.write_text(rename_paths(unlink_sources(source, files), files), encoding="utf-8")
        else:
            shutil.copyfile(source, target)
    (manual / "Dockerfile").write_text(rename_paths(dockerfile(), files), encoding="utf-8")


if __name__ == "__main__":
    main()
