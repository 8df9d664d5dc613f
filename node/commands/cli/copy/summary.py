"""Runs `collect copy`, and prints its result."""

import sys
import time
from collections.abc import Mapping, Sequence

from collect_node.grouping import group_pairs
from collect_node.plurals import format_count
from collect_node.schema.copy import CopyResult
from node.base.tuning import freeze_loaded_objects
from node.commands.copy.arguments import (
    CopyArguments,
)
from node.commands.copy.session import run_copies
from node.commands.terminal.failures import sanitize_text
from node.commands.terminal.output import measure_width, pad_text, print_result
from plugins.shared.tables.definitions import abbreviate_names

MAX_TARGET_ERRORS = 20


def run_plain_copy(source: str, sink: str) -> int:
    """Run `collect copy` without options, and return the exit code."""
    return run_copy_command(CopyArguments(source=source, sink=sink))


def run_copy_command(
    arguments: CopyArguments,
    *,
    yes: bool = False,
    full_refresh: bool = False,
    streams: Sequence[str] = (),
    targets: Sequence[str] = (),
    reload: bool = False,
    accept_new: bool = False,
    quiet: bool = False,
    output: str = "table",
) -> int:
    """Copy, print the result, and return the exit code."""
    started = time.monotonic()
    result = CopyResult(state="failed")
    code = run_copies(
        arguments, result, yes=yes, full_refresh=full_refresh, streams=streams, accept_new=accept_new, reload=reload,
        targets=targets, quiet=quiet,
    )  # fmt: skip
    result.seconds = round(time.monotonic() - started, 3)
    if output == "json":
        print_result(result, [], "json")
    if output == "table" or result.error:
        print_summary(result, is_quiet=quiet)
    freeze_loaded_objects()  # collecting them would take a fifth of the time of a small copy
    return code


def print_summary(result: CopyResult, *, is_quiet: bool = False) -> None:
    """Print the tables, the warnings and the totals on standard error, which keeps standard output for data."""
    lines = _describe_tables(result, is_quiet=is_quiet)
    lines += _describe_failed_targets(result.failed_targets)
    lines += [f"warning: {text}" for text in result.warnings]
    lines += [f"warning: {text}" for text in result.describe_changed_values()]

    if result.dead_letters:
        verb = "was rejected as a dead letter" if result.dead_letters == 1 else "were rejected as dead letters"
        lines.append(f"{format_count(result.dead_letters, 'row')} {verb}; see {result.dead_letters_file}")
    elif result.error and result.dead_letters_file and not result.failed_targets:
        lines.append(f"The rejected rows and their reasons are in {result.dead_letters_file}")

    if not is_quiet:
        lines += [*_describe_totals(result), *dict.fromkeys(result.notes)]
    if result.error:
        lines += f"error: {result.error.message}".split("\n")
    sys.stderr.writelines(f"{sanitize_text(line)}\n" for line in lines)


def _describe_tables(result: CopyResult, *, is_quiet: bool) -> list[str]:
    """Return a line for each of several tables. A quiet or followed copy lists only those with an error."""
    tables = result.tables
    if result.followed:
        return [f"{table.name} is stopped: {table.error}" for table in tables if table.error]
    if is_quiet:
        return [f"{table.name} failed: {table.error}" for table in tables if table.error]
    if len(tables) <= 1:
        return []

    name_width = max(measure_width(table.name) for table in tables)
    count_width = max(len(f"{table.rows:,}") for table in tables)
    lines = []
    for table in tables:
        outcome = f"failed: {table.error}" if table.error else f"{table.rows:>{count_width},}  {table.destination}"
        lines.append(f"{pad_text(table.name, name_width)}  {outcome}")
    return lines


def _describe_failed_targets(errors: Mapping[str, str]) -> list[str]:
    """Return one line for each error, with the targets that have it."""
    targets = group_pairs((error, name) for name, error in errors.items())
    lines = [f"{abbreviate_names(names)} failed: {error}" for error, names in targets.items()]
    if len(lines) > MAX_TARGET_ERRORS:
        return [*lines[:MAX_TARGET_ERRORS], "--output json lists the other failures"]
    return lines


def _describe_totals(result: CopyResult) -> list[str]:
    """Return the closing lines of the report: how many rows were copied or followed, where to, and in what time."""
    lines = []
    tables = result.tables
    if tables and result.followed:
        noun = "table" if len(tables) == 1 else "tables"
        written = format_count(result.rows, "row or change", "rows and changes")
        resumed = " (including earlier calls)" if result.resumed else ""
        lines.append(
            f"Followed {len(tables)} {noun} for {result.seconds:.1f} s, "
            f"and wrote {written} to {result.destination}{resumed}"
        )
    elif tables:
        several = ""
        if len({table.name for table in tables}) > 1:
            copied = sum(not table.error for table in tables)
            several += f" of {copied} {'table' if copied == 1 else 'tables'}"
        if result.targets:
            several += f" of {format_count(result.targets, 'target')}"
        resumed = " (continued after an interruption)" if result.resumed else ""
        rows = format_count(result.rows, "row")
        lines.append(f"Copied {rows}{several} to {result.destination} in {result.seconds:.1f} s{resumed}")
    return lines
