"""The table printer, and the marked sections of the pages with figures."""

import datetime
import itertools
import os
import re
import shlex
import statistics
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from bench.measure import PER_CPU, Row
from bench.options import Options
from bench.servers import read_version

PAGES = (Path("docs/performance.md"), Path("docs/internals/measurements.md"))
# Longer tables are sorted, worst row first. The docs get only their first rows.
LONG_TABLE_ROWS, EXCERPT_ROWS = 40, 5
LOW_RATIO = 0.7
# The options that affect figures, apart from paths.
SETTINGS = "rounds maxmemory kvorum_args old_args pipeline clients_at trials rate seconds"


def format_figure(values: Sequence[float] | None) -> str:
    """The median, and half the distance between the extremes."""
    if not values:
        return ""
    median = statistics.median(values)
    text = f"{median:,.0f}" if abs(median) >= 100 else f"{median:.3g}"
    spread = (max(values) - min(values)) / 2
    return f"{text} ±{spread / median:.0%}" if spread and median > 0 else text


def format_cells(row: Row, metric: str) -> dict[str, str]:
    cells = {name: format_figure(values) for name, values in row.figures[metric].items()}
    for pair in row.pairs:
        if (ratio := row.ratio(metric, pair)) is not None:
            cells[" / ".join(pair)] = f"{ratio:.2f}"
    return cells


def format_table(corner: str, lines: Sequence[tuple[str, dict[str, str]]]) -> str:
    heads = list(dict.fromkeys(head for _, cells in lines for head in cells))
    table = [[corner, *heads]]
    table += [[name, *(cells.get(head, "") for head in heads)] for name, cells in lines]
    text = [f"| {' | '.join(line)} |" for line in table]
    return "\n".join([text[0], "|---|" + "--:|" * len(heads), *text[1:]])


def summarize(rows: Sequence[Row]) -> Iterator[str]:
    for pair in dict.fromkeys(pair for row in rows for pair in row.pairs):
        ranked = sorted((ratio, row.name) for row in rows if (ratio := row.ratio(PER_CPU, pair)))
        ratios = [ratio for ratio, _ in ranked]
        yield (
            f"- {' / '.join(pair)} {PER_CPU}: median {statistics.median(ratios):.2f},"
            f" {sum(ratio < LOW_RATIO for ratio in ratios)} of {len(ratios)} below {LOW_RATIO},"
            f" worst {ratios[0]:.2f} ({ranked[0][1]}), best {ratios[-1]:.2f} ({ranked[-1][1]})."
        )


def format_group(rows: list[Row], metrics: Sequence[str], for_docs: bool) -> Iterator[str]:
    """Rows with the same metrics. A table shows two of three dimensions: load, server, metric."""
    summary = "\n".join(summarize(rows)) if PER_CPU in metrics and len(rows) > 2 else ""
    if summary and len(rows) > LONG_TABLE_ROWS:
        rows = sorted(rows, key=lambda row: min(row.ratio(PER_CPU, p) or 0 for p in row.pairs))
        rows = rows[:EXCERPT_ROWS] if for_docs else rows
    elif for_docs:
        # The table is whole and short, so a summary would only repeat it.
        summary = ""
    named = [(row.name + row.note, row) for row in rows]
    if len(metrics) > 1 and not any(row.pairs for row in rows):
        lines = [
            (name, {one: format_figure(row.figures[one].get(server)) for one in metrics})
            for name, row in named
            for server in row.figures[metrics[0]]
        ]
        yield format_table("", lines)
    elif len(rows) < len(metrics):
        for name, row in named:
            yield format_table(name, [(metric, format_cells(row, metric)) for metric in metrics])
    else:
        for metric in metrics:
            yield format_table(metric, [(name, format_cells(row, metric)) for name, row in named])
    if summary:
        yield summary


def format_rows(rows: Sequence[Row], hidden: Sequence[str] = (), for_docs: bool = False) -> str:
    parts: list[str] = []
    for metrics, group in itertools.groupby(rows, lambda row: list(row.figures)):
        parts += format_group(list(group), [one for one in metrics if one not in hidden], for_docs)
    return "\n\n".join(parts)


def describe_run(options: Options, subject: str, programs: Iterable[str]) -> str:
    """The command, the versions and the machine."""
    words = ["scripts/bench.sh", subject, *["--quick"] * options.quick]
    words += [f"--scale={options.scale}"] * (options.scale != 1)
    words += [f"--peers={','.join(options.peers)}"] * (subject == "one")
    words += ["--old=FILE"] if options.old else []
    for name in SETTINGS.split():
        if value := getattr(options, name):
            words.append(f"--{name.replace('_', '-')}={shlex.quote(str(value))}")
    servers = [name for name in ("kvorum", "valkey", "redis", "etcd") if name in programs]
    versions = [read_version(options.programs[name]) for name in servers]
    if not options.kvorum and Path(".git").exists():
        commit = subprocess.getoutput("git rev-parse --short HEAD")
        changes = subprocess.getoutput("git status --porcelain src Cargo.toml Cargo.lock")
        versions[0] += f" at `{commit}`{' with changes' if changes else ''}"
    versions += [f"old: {read_version(options.programs['old'])}"] if options.old else []
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return (
        f"`{' '.join(words)}`, {datetime.date.today()}: {', '.join(versions)}.\n"
        f"{cpu[1] if cpu else os.uname().machine}, {os.cpu_count()} cores,"
        f" {memory / 2**30:.0f} GiB, load average {os.getloadavg()[0]:.1f} at the start."
    )


def split_docs(subject: str) -> tuple[Path, str, str]:
    """A subject's page, and its text before and after the section, markers included."""
    opening, closing = f"<!-- bench {subject} -->\n", f"<!-- /bench {subject} -->\n"
    for page in PAGES:
        head, _, rest = page.read_text().partition(opening)
        if closing in rest:
            return page, head + opening, rest[rest.index(closing) :]
    raise RuntimeError(f"no page has {opening.strip()} and {closing.strip()}")


def write_docs(subject: str, text: str) -> None:
    page, head, tail = split_docs(subject)
    page.write_text(f"{head}{text}\n{tail}")
