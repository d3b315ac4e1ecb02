"""Runs the chosen subjects, and reports each as soon as it ends."""

import signal
import subprocess
import sys

from bench import report
from bench.measure import Row, progress
from bench.options import Options, find_programs, parse
from bench.servers import stop_all
from bench.subjects import SUBJECTS
from bench.subjects.one import COMMANDS


def needed_programs(options: Options, name: str) -> set[str]:
    names = {"kvorum", *SUBJECTS[name].programs.split(), *(options.peers if name == "one" else [])}
    if name == "documents" and options.json_module:
        names.add("valkey")
    return names | {"old"} if options.old else names


def run_subject(options: Options, name: str) -> list[Row]:
    subject, rows = SUBJECTS[name], []
    caption = report.describe_run(options, name, needed_programs(options, name))
    progress.show(f"{name}: {subject.summary}")
    try:
        for row in subject.run(options):
            # Phases that depend on each other all run, whatever --match says.
            if options.match.search(row.name):
                rows.append(row)
                cells = report.format_cells(row, next(iter(row.figures)))
                figures = "; ".join(map(" ".join, cells.items()))
                progress.show(f"{name} #{len(rows)} {row.name}: {figures}")
    except BaseException:
        caption += " **The run was cut short.**"
        raise
    finally:
        stop_all()
        if rows:
            text = f"## {name}\n\n{subject.summary}\n\n{caption}\n\n{report.format_rows(rows)}\n"
            print(text, flush=True)
            if options.output:
                with options.output.open("a") as file:
                    print(text, file=file)
    if not rows:
        progress.show(f"{name} has no matching row")
    elif options.write_docs and subject.is_documented:
        tables = report.format_rows(rows, subject.hidden_in_docs, for_docs=True)
        report.write_docs(name, f"{caption}\n\n{tables}")
    elif options.write_docs:
        progress.show(f"{name} has no table in the manual")
    return rows


def main() -> None:
    summaries = {name: subject.summary for name, subject in SUBJECTS.items()}
    options = parse(summaries, [name.lower() for name in COMMANDS])
    needed: set[str] = set()
    for name in options.subjects:
        needed |= needed_programs(options, name)
        if options.write_docs and SUBJECTS[name].is_documented:
            report.split_docs(name)
    options.programs = find_programs(options, needed)
    options.dir.mkdir(parents=True, exist_ok=True)
    if options.output:
        options.output.write_text("")
    if not sum(len(run_subject(options, name)) for name in options.subjects):
        raise RuntimeError(f"no row matches {options.match.pattern!r}")


if __name__ == "__main__":
    # Unwinding stops the servers.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        main()
    except (OSError, RuntimeError, subprocess.SubprocessError) as error:
        sys.exit(f"bench.sh: {error}")
