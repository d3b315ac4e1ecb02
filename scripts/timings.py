"""Passes cargo's test output through, then prints the slowest tests and the time of each stage.

    cargo test … | timings.py FOLDER

FOLDER holds `stages`, and `waits`: the time that end-to-end tests were queued for a permit, which
is subtracted. The durations of all tests are written to `tests` there. Cargo's result lines are
held back so that only the start of each panic message follows them. The exit status
is 1 if no test ran.
"""

import collections
import pathlib
import re
import sys
import time

SLOWEST_COUNT = 20
PANIC_LINES = 6
TIMED_TEST = re.compile(r"(test (\S+) .*\.\.\. .*) <([\d.]+)s>")
RESULT = re.compile(r"test result: \S+ (\d+) passed; (\d+) failed")


def read_waits(path: pathlib.Path) -> dict[str, float]:
    waits: dict[str, float] = collections.defaultdict(float)
    for line in path.read_text().splitlines():
        name, seconds = line.rsplit(" ", 1)
        waits[name] += float(seconds)
    return waits


def main() -> int:
    folder, start = pathlib.Path(sys.argv[1]), time.monotonic()
    durations: list[tuple[str, float]] = []
    results: list[str] = []
    panics: list[list[str]] = []
    test_count = 0
    for raw in sys.stdin.buffer:
        line = raw.decode(errors="replace").rstrip("\n")
        if timed := TIMED_TEST.fullmatch(line):
            durations.append((timed[2], float(timed[3])))
            print(timed[1], flush=True)
        elif result := RESULT.match(line):
            test_count += int(result[1]) + int(result[2])
            results.append(line)
        else:
            print(line, flush=True)
            if " panicked at " in line:
                panics.append([line])
            elif panics and len(panics[-1]) < PANIC_LINES:
                panics[-1].append(line)

    waits = read_waits(folder / "waits")
    ranked = sorted(((seconds - waits[name], name) for name, seconds in durations), reverse=True)
    rows = [f"{seconds:6.1f} s  {name}\n" for seconds, name in ranked]
    (folder / "tests").write_text("".join(rows))
    print(f"== the slowest tests (all are in {folder / 'tests'})")
    print("".join(rows[:SLOWEST_COUNT]), end="")
    print("== the time of each stage")
    print((folder / "stages").read_text(), end="")
    print(f"{time.monotonic() - start:6.0f} s  cargo test\n")
    print("\n".join(results + [line for panic in panics for line in panic]))
    if test_count == 0:
        print("test.sh: no test ran", file=sys.stderr)
    return int(test_count == 0)


if __name__ == "__main__":
    sys.exit(main())
