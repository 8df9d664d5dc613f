"""Shows the plan, the progress and the verdict of a migration. Progress goes to standard error."""

import asyncio
import contextlib
import os
import shlex
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Self

from collect_node.platform.terminal import discard_keys, has_keyboard
from collect_node.plurals import abbreviate_names, format_count
from node.commands.copy.files import shorten_paths
from node.commands.migrate.databases.record import MigrationRecord, MigrationReport
from node.commands.migrate.structure.plan import SINK_SEQUENCE, TIME_ZONE, Finding
from node.commands.terminal.failures import sanitize_text
from node.commands.terminal.status_line import STATUS_SECONDS, overwrite_status, print_event

FIRST_STATUS_SECONDS = 2.0
"""When a log gets the first status of a step. Each wait is twice the last, up to `STATUS_SECONDS`."""
_OWN_SCHEMA = (
    "If the application can create its own schema in PostgreSQL, migrate into that instead: "
    "it may expect other types and tables there."
)
_ROUTES = {
    "prepared": "The sink has the application's tables. They stay as they are, and only get the rows.",
    "same engine": "The sink gets the structure that the source has.",
    "translated": f"The structure is translated. The application's own SQL may need changes. {_OWN_SCHEMA}",
}


class StepDisplay:
    """A line for each step. A terminal also gets a status that is kept up to date, and a log gets it now and then."""

    def __init__(self) -> None:
        self._step = ""
        self._rows = 0
        self._wait_seconds = FIRST_STATUS_SECONDS
        self._shown_at = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._overwrite_line("")

    def begin_step(self, text: str) -> None:
        self._step = text
        self._wait_seconds = FIRST_STATUS_SECONDS
        self._shown_at = time.monotonic()
        print_event(text)

    def announce_readiness(self) -> None:
        how = "press Enter, or run" if has_keyboard() else "run"
        print_event(f"Ready to cut over. Stop the application, then {how} the same command with --cut-over.")
        self._step = "Following"
        self._wait_seconds = STATUS_SECONDS
        self._rows = -1

    def count_rows(self, count: int) -> None:
        """Show the progress of the first comparison."""
        if self._rows >= 0:
            self._rows += count
            self.show_status(format_count(self._rows, "row"))

    def show_status(self, text: str) -> None:
        self._overwrite_line(f"{self._step}: {text}")
        self.log_status(text)

    def log_status(self, text: str) -> None:
        """Print the status if there is no terminal, and a line is due."""
        if not sys.stderr.isatty() and time.monotonic() - self._shown_at >= self._wait_seconds:
            self._wait_seconds = min(2 * self._wait_seconds, STATUS_SECONDS)
            self._shown_at = time.monotonic()
            print_event(f"{self._step}: {text}")

    def _overwrite_line(self, text: str) -> None:
        if sys.stderr.isatty():
            overwrite_status(text)


@contextlib.contextmanager
def listen_for_enter() -> Iterator[asyncio.Event]:
    """Yield an event that is set when the user presses Enter. Earlier keys do not count."""
    entered = asyncio.Event()
    if not has_keyboard():
        yield entered
        return
    loop = asyncio.get_running_loop()
    terminal = sys.stdin.fileno()

    def read_line() -> None:
        with contextlib.suppress(OSError):
            if os.read(terminal, 4096):
                entered.set()
        loop.remove_reader(terminal)

    discard_keys(terminal)
    loop.add_reader(terminal, read_line)
    try:
        yield entered
    finally:
        loop.remove_reader(terminal)


def print_plan(record: MigrationRecord, report: MigrationReport, *, is_final: bool) -> None:
    """Print the plan and its findings. `is_final`: the command ends here."""
    tables = record.plan.tables
    size = format_count(len(tables), "table")
    if rows := sum(table.rows or 0 for table in tables):
        size += f" with about {format_count(rows, 'row')}"

    lines = [f"Plan: {size} from {shorten_paths(record.source)}. {_ROUTES[record.plan.route]}"]
    if report.excluded:
        lines.append(f"Left out: {', '.join(report.excluded)}")
    lines += _format_findings("Notes", report.notes)
    lines += _format_findings("Accepted", report.accepted, has_remedies=False)
    lines += _format_findings("Problems", report.problems)
    if report.omitted_objects_file:
        lines.append(
            f"The source's statements for the objects that are not created are in {report.omitted_objects_file}."
        )

    if is_final:
        outcome = (
            f"Not ready: {format_count(len(report.problems), 'problem')}" if report.problems else "Ready to migrate"
        )
        lines.append(f"{outcome}. Nothing was changed.")
    _print_lines(lines)


def _describe_proof(report: MigrationReport) -> Iterator[str]:
    verdict = "The rows are equal" if report.verdict == "rows equal" else "Safe to switch"
    rows = format_count(sum(table.rows for table in report.tables), "row")
    yield f"{verdict}. Compared {rows} in {format_count(len(report.tables), 'table')}, and found no difference."
    exception = ", apart from any that you have accepted to lose" if report.accepted else ""
    yield f"Sequences, constraints and triggers are in force{exception}."
    if report.followed:
        yield f"The source's log shows no write since the last comparison, up to {report.as_of}."
    else:
        yield f"This holds as of the comparison, at {report.as_of}; later writes to the source are not seen."


def _describe_limits(report: MigrationReport) -> Iterator[str]:
    """Say what the comparison has not proved."""
    yield from _format_findings("Time zones", [note for note in report.notes if note.kind == TIME_ZONE])
    if losses := [*report.excluded, *(finding.name for finding in report.accepted)]:
        yield f"Left out or changed, as you have accepted: {abbreviate_names(losses)}."
    if advanced := [note.subject for note in report.notes if note.kind == SINK_SEQUENCE]:
        yield f"Set past all loaded ids, without knowing their columns: {abbreviate_names(advanced)}."
        yield "Texts counted only if their default calls a sequence, and ids from one billion up only if unique."
    if report.verdict == "rows equal":
        yield "The structure was translated, so you must test the application before you switch."
        yield _OWN_SCHEMA
    elif losses or advanced:
        yield "Test the parts of the application that use these."


def print_verdict(report: MigrationReport) -> None:
    lines = _format_findings("Problems", report.problems)
    if report.has_passed:
        lines += [*_describe_proof(report), *_describe_limits(report)]
    elif report.verdict == "given up":
        lines.append("The migration was given up.")
        if report.route == "prepared":
            lines.append("The sink has its foreign keys and triggers again. The rows that were loaded stay.")
    else:
        lines.append("Do not switch: the application must stay on the source.")
    _print_lines(lines)


def _format_findings(title: str, findings: Iterable[Finding], *, has_remedies: bool = True) -> list[str]:
    lines = []
    for finding in findings:
        lines.append(f"  {finding.name}: {finding.message}")
        remedies = [finding.remedy] if finding.remedy else []
        if finding.severity == "loss":
            remedies.append(f"accept it with --accept {shlex.quote(finding.name)}")
        if remedies and has_remedies:
            lines.append(f"      {'; or '.join(remedies)}")
    return [f"{title}:", *lines] if lines else []


def _print_lines(lines: Iterable[str]) -> None:
    print(*map(sanitize_text, lines), sep="\n", flush=True)
