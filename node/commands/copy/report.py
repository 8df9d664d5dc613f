"""Shows the progress of a copy, and sums up its result."""

import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

from collect_node._plugin.faults import BELOW_CURSOR, CHANGED_LATER, OUTSIDE_RANGE
from collect_node._plugin.outcomes import GAP
from collect_node.plurals import format_count
from collect_node.schema.copy import CopiedTable, CopyFailure, CopyResult
from collect_node.schema.tasks import TERMINAL, DeadLetterItem, Task
from node.base.systems import find_table_option
from node.commands.copy.files import shorten_paths
from node.commands.copy.messages import format_message
from node.commands.terminal.failures import sanitize_text
from node.spec.addresses import find_url_table
from plugins.caller import CALLER
from plugins.shared.options.decoding import MASK
from plugins.shared.options.url_masks import WEBHOOK_PLUGIN, mask_webhook_url
from plugins.shared.tables.names import ALL_SCHEMAS

if TYPE_CHECKING:
    from rich.progress import Progress

    from node.commands.copy.private_node import GroupCounts
    from node.execution.jobs.inspection import InspectedStream

MAX_REASONS = 3
"""Reasons for dead letters that the summary names."""
MAX_BARS = 20
"""With more tables, only the running ones have a bar."""


class ProgressBars:
    """One bar for each table and one for all, on standard error. The bars disappear when the block ends."""

    def __init__(
        self, streams: "Sequence[InspectedStream]", *, is_shown: bool, groups: "GroupCounts | None" = None
    ) -> None:
        self._streams = streams
        self._groups = groups
        self._first_counts: dict[int, tuple[float, int]] = {}
        """For each bar, when it first had rows, and how many. Those may be from an interrupted call."""
        self._progress = _create_progress() if is_shown else None

    def __enter__(self) -> Self:
        if (progress := self._progress) is not None:
            is_few = len(self._streams) <= MAX_BARS
            self._bars = [
                progress.add_task(
                    sanitize_text(_name_stream(stream)), total=None, rows=0, rate="", note="", visible=is_few
                )
                for stream in self._streams
            ]
            self._total_bar = progress.add_task("", total=len(self._streams), rows=0, rate="", note="", visible=False)
            progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()

    def update(self, task: Task, retried: str) -> None:
        """Show the state of the task. `retried`: an error after which the copy is trying again."""
        if self._progress is None or task.run is None:
            return

        statuses = {status.name: status for status in task.streams}
        for stream, bar in zip(self._streams, self._bars, strict=True):
            # The only stream of a task has no name, and shows the numbers of the whole run.
            status = statuses.get(stream.name) if stream.name else None
            rows, state = (status.records.read, status.state) if status else (task.run.records.read, task.run.state)
            share: float | None
            if state in TERMINAL:
                share = 1.0
            elif stream.name:
                share = stream.records and min(rows / stream.records, 0.99)  # the number of records is an estimate
            else:
                share = task.run.progress

            is_visible = len(self._bars) <= MAX_BARS or (state == "running" and status is not None)
            note = f"retrying: {format_message(retried)}" if retried and state == "running" else ""
            # Without a total, the bar pulses and shows no percentage.
            total = 1.0 if share else None
            rate = "" if state in TERMINAL else self._format_rate(bar, rows)
            self._progress.update(
                bar, total=total, completed=share or 0, rows=rows, rate=rate, note=note, visible=is_visible
            )

        # The bar for all tables. Only a display without bars lacks `_groups`, so that check hides no bar.
        if len(self._streams) > 1 and self._groups is not None:
            tables, rows = self._count_totals(task)
            label = f"{tables:,} of {len(self._streams):,} tables"
            rate = self._format_rate(self._total_bar, rows)
            self._progress.update(
                self._total_bar, description=label, completed=tables, rows=rows, rate=rate, visible=True
            )
        self._progress.refresh()

    def describe_totals(self, task: Task) -> str:
        tables, rows = self._count_totals(task)
        return f"{tables:,} of {format_count(len(self._streams), 'table')}, {format_count(rows, 'row')}"

    def _count_totals(self, task: Task) -> tuple[int, int]:
        """Count the finished tables, and the rows that were read. The planning job copies small tables itself."""
        if task.run is None:
            return 0, 0
        is_planned = any(status.state in ("pending", "running") for status in task.streams)
        if is_planned or task.run.state in TERMINAL or self._groups is None:
            return sum(status.state in TERMINAL for status in task.streams), task.run.records.read
        return self._groups.tables, self._groups.rows

    def _format_rate(self, bar: int, rows: int) -> str:
        """Return the mean rate of a bar; "" until its rows have grown."""
        now = time.monotonic()
        since, first = self._first_counts.setdefault(bar, (now, rows)) if rows else (now, 0)
        return f"{(rows - first) / (now - since):,.0f} rows/s" if rows > first and now > since else ""


def _create_progress() -> "Progress":
    from rich import progress
    from rich.console import Console

    return progress.Progress(
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(bar_width=24),
        progress.TaskProgressColumn(),
        progress.TextColumn("{task.fields[rows]:>11,} rows"),
        progress.TextColumn("{task.fields[rate]:>16}"),
        progress.TimeRemainingColumn(),
        progress.TextColumn("{task.fields[note]:.70}", markup=False),
        console=Console(stderr=True),
        auto_refresh=False,
        transient=True,
        redirect_stdout=False,
    )


def _name_stream(stream: "InspectedStream") -> str:
    sink = stream.sinks[0].table
    place = describe_sink(sink).removesuffix(f"/{MASK}")
    return stream.name or str(sink.get("table") or sink.get("collection") or place.rpartition("/")[2])


def describe_sink(table: Mapping[str, Any]) -> str:
    """Name the place where a sink writes, for people. Of a webhook it is only the server: the path may be a token."""
    place = locate_sink(table)
    return mask_webhook_url(place) if table["plugin"] == WEBHOOK_PLUGIN and "://" in place else place


def locate_sink(table: Mapping[str, Any]) -> str:
    """Name the place where a sink writes one stream, such as "table sales.orders of ADDRESS". `table`: its options."""
    if isinstance(table.get("url"), dict):
        return f"the URL in the secret {table['url']['secret']}"
    if table["plugin"] == CALLER:
        return "an Arrow stream"
    address = re.sub(r"\?.*", "", table.get("url") or "") or shorten_paths(table.get("path") or "")
    if find_url_table(address):  # the URL itself names the table or topic
        return address
    # Redis writes to a `hash`, a `list` or a `stream`, and RabbitMQ to a `routing_key`.
    for option in (find_table_option(table["plugin"]) or "table", "hash", "list", "stream", "routing_key"):
        if name := table.get(option):
            schema = f"{table['schema']}." if table.get("schema") not in (None, ALL_SCHEMAS) else ""
            return f"{option.replace('_', ' ')} {schema}{name} of {address}"
    # Files have only a path. A sink that runs a `program`, such as a Singer target, has no address.
    return address or str(table.get("program") or table["plugin"])


def add_run(
    result: CopyResult,
    task: Task,
    streams: "Sequence[InspectedStream]",
    letters: Sequence[DeadLetterItem],
    *,
    is_printed: bool,
) -> None:
    """Add the rows, errors and warnings of a run that has ended to the result.

    One call may add several runs, as when it finishes an interrupted run and then reads the newer rows. Their counts
    are summed for each table. `is_printed`: the rows have gone to standard output.
    """
    assert task.run is not None
    places = {
        stream.name: "standard output" if is_printed else ", ".join(describe_sink(sink.table) for sink in stream.sinks)
        for stream in streams
    }
    # The run has not tried to copy a stream that a rule leaves out ("skipped") or that the source has lost ("missing").
    statuses = [status for status in task.streams if status.name and status.state not in ("skipped", "missing")]
    # The only stream of a task has no name. It is listed under the source's table, with the counts of the whole run.
    only = task.spec["source"].get("table") or task.spec["source"].get("collection") or ""
    runs = [(status.name, status.name, status.records, status.error) for status in statuses]

    known = {(table.name, table.destination): table for table in result.tables}
    changed_values = Counter(result.changed_values)
    for stream, name, records, error in runs or [("", only, task.run.records, None)]:
        place = places.get(stream, "")
        table = known.get((name, place))
        if table is None:
            table = CopiedTable(name=name, destination=place)
            result.tables.append(table)
        # A table with an error is reported as "not copied". Its `written` counts what its shards have committed, which
        # the run has not published.
        if not error:
            table.rows += records.written
        table.dead_letters += records.dead
        table.error = error and format_message(error)  # a later run that succeeds clears the error of an earlier one
        changed_values.update(_prefix_reasons(records.changed_values, stream))

    result.changed_values = dict(+changed_values)  # the unary plus drops counts of zero
    result.rows = sum(table.rows for table in result.tables)
    result.dead_letters = sum(table.dead_letters for table in result.tables)

    if task.run.error and task.run.error_code == GAP:
        result.error = CopyFailure(code=GAP, message=format_message(task.run.error), fault=task.run.fault)
    _add_warnings(result, task, only)
    result.notes += [text for text in task.run.notes if text not in result.notes]
    if task.run.records.dead:
        result.warnings += describe_rejections(letters, names_tables=bool(statuses))


def _prefix_reasons(counts: Mapping[str, int], stream: str) -> dict[str, int]:
    """Begin each reason for changed values with the name of its stream, if that has one."""
    if not stream:
        return dict(counts)
    return {f"{stream}: {reason.removeprefix(f'{stream}.')}": count for reason, count in counts.items()}


def _add_warnings(result: CopyResult, task: Task, only_table: str) -> None:
    """Add the warnings of the run and of its streams. `only_table` stands for a stream that has no name."""
    assert task.run is not None
    result.warnings += [text for text in task.run.warnings if text not in result.warnings]
    for reason, count in task.run.records.dropped.items():
        belongs_to_other_run = reason in (BELOW_CURSOR, OUTSIDE_RANGE, CHANGED_LATER)
        lines = result.notes if belongs_to_other_run else result.warnings
        lines.append(f"{count:,} left out: {reason}")
    for status in task.streams:
        name = status.name or only_table
        result.warnings += [f"{name}: {text}" if name else text for text in status.warnings]


def describe_rejections(letters: Sequence[DeadLetterItem], *, names_tables: bool) -> list[str]:
    """Return one line for each of the most common causes, and one for all others."""
    from node.core.letter_causes import explain_letters, group_letters

    groups = group_letters(explain_letters(letters))[:MAX_REASONS]
    lines = []
    for group in groups:
        place = f"{group.stream}: " if names_tables else ""
        example = ", for example" if group.count > 1 else ""  # their lines and values may differ
        lines.append(f"{place}{group.count:,} rejected{example}: {group.reason}")
    if others := len(letters) - sum(group.count for group in groups):
        lines.append(f"{others:,} rejected for other reasons")
    return lines
