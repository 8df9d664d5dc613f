"""Prints answers as table, json, jsonl or csv.

The columns of csv are stable. A table leaves out columns without a value. Colour appears only on a terminal.
"""

import csv
import io
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, TypeVar

import msgspec

from collect_node._data.formulas import escape_formula
from node.commands.terminal.failures import format_json, sanitize_text

T = TypeVar("T")

OutputFormat = Literal["table", "json", "jsonl", "csv"]

COLOURS = {
    "running": 36,
    "succeeded": 32,
    "healthy": 32,
    "streaming": 32,
    "retrying": 33,
    "late": 33,
    "alive": 32,
    "online": 32,
    "reachable": 32,
    "unreachable": 33,
    **dict.fromkeys(("offline", "not delivering", "buffer nearly full", "dead letters", "warning"), 33),
    **dict.fromkeys(("buffer full", "blocked", "refused", "failing"), 31),
    "partial": 33,
    "suspect": 33,
    "paused": 35,
    "failed": 31,
    "dead": 31,
    "cancelled": 90,
}
"""ANSI colours of states. Other words have none."""
HEADINGS = {"stream": "table", "records": "rows", "steward": "scheduler"}
"""What people read for the columns that csv and the API spell differently."""


def should_use_colour() -> bool:
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR")


def print_warning(text: str) -> None:
    print(f"warning: {sanitize_text(text)}", file=sys.stderr)


def print_warnings(texts: Iterable[str]) -> None:
    for text in texts:
        print_warning(text)


def print_progress(done: str, count: int, total: int) -> None:
    """Print a line such as "checked 100 of 300" at every hundredth item. A short job prints none."""
    if count % 100 == 0:
        print(f"{done} {count:,} of {total:,}", file=sys.stderr)


def print_item(item: T, build_row: Callable[[T], Mapping[str, Any]], form: OutputFormat) -> None:
    print_result(item, [build_row(item)], form)


def print_items(items: list[T], build_row: Callable[[T], Mapping[str, Any]], form: OutputFormat) -> None:
    print_result(items, [build_row(item) for item in items], form)


def print_result(answer: Any, rows: Sequence[Mapping[str, Any]], form: OutputFormat, *, exact: bool = False) -> None:
    """Print `rows` as table or csv, or `answer` as json or jsonl. All rows have the same keys: the columns.

    `exact`: see `format_csv`.
    """
    if form == "json":
        print(msgspec.json.format(msgspec.json.encode(answer), indent=2).decode())
    elif form == "jsonl":
        for item in answer if isinstance(answer, list) else [answer]:
            print(format_json(item))
    elif form == "csv":
        text = format_csv(rows, exact=exact)
        print("\n".join(map(sanitize_text, text.split("\n"))) if sys.stdout.isatty() else text, end="")
    else:
        print(format_table(rows, colour=should_use_colour()))


def format_table(
    rows: Sequence[Mapping[str, Any]], *, colour: bool = False, headings: Mapping[str, str] = HEADINGS
) -> str:
    """Format rows as aligned columns, with numbers to the right. Without rows, return "nothing found"."""
    if not rows:
        return "nothing found"

    names = [name for name in rows[0] if any(row[name] is not None for row in rows)]
    cells = [[_format_cell(row[name]) for name in names] for row in rows]
    head = [headings.get(name, name).upper() for name in names]
    widths = [max(map(measure_width, column)) for column in zip(head, *cells, strict=True)]
    numeric = [all(isinstance(row[name], int | float | None) for row in rows) for name in names]

    def format_line(texts: Sequence[str]) -> str:
        return "  ".join(
            _colour_state(pad_text(text, width, right=right), text, colour=colour)
            for text, width, right in zip(texts, widths, numeric, strict=True)
        ).rstrip()

    return "\n".join(map(format_line, [head, *cells]))


def measure_width(text: str) -> int:
    """Return the columns that a text takes in a terminal. A Chinese character takes two, and an accent none."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # most commands print only ASCII, and start faster without it

    return cell_len(text)


def pad_text(text: str, width: int, *, right: bool = False) -> str:
    """Fill a text with spaces to a width in terminal columns. `right`: align it to the right."""
    padding = " " * (width - measure_width(text))
    return padding + text if right else text + padding


def format_pairs(pairs: Mapping[str, Any], *, colour: bool = False) -> str:
    """Format one line `name  value` for each pair, except those whose value is None."""
    cells = {name: _format_cell(value) for name, value in pairs.items() if value is not None}
    width = max(map(measure_width, cells), default=0)
    return "\n".join(
        f"{pad_text(name, width)}  {_colour_state(text, text, colour=colour)}" for name, text in cells.items()
    )


def format_changes(changes: dict[str, tuple[Any, Any]]) -> list[str]:
    """Format `key: before -> after` for each field that differs."""
    return [sanitize_text(_format_change(pointer, old, new)) for pointer, (old, new) in changes.items()]


def _format_change(pointer: str, old: Any, new: Any) -> str:
    key = pointer[1:].replace("/", ".")
    is_code_option = re.fullmatch(r"(/source|.*/transform/\d+)/code", pointer)
    if is_code_option and all(re.fullmatch(r"[0-9a-f]{64}", str(value)) for value in (old, new)):
        return f"{key}: the Python files have changed ({old:.8} -> {new:.8})"  # the user never wrote these hashes
    return f"{key}: {_format_changed_value(old)} -> {_format_changed_value(new)}"


def _format_changed_value(value: Any) -> str:
    return "(default)" if value is None else format_json(value)


def format_csv(rows: Sequence[Mapping[str, Any]], *, exact: bool = False) -> str:
    """Format rows below a header. `exact`: they are data for a program, so formulas are not escaped."""
    if not rows:
        return ""

    def encode(value: Any) -> Any:
        return escape_formula(value) if isinstance(value, str) and not exact else _encode_nested(value)

    file = io.StringIO()
    writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
    writer.writerow({name: encode(name) for name in rows[0]})
    writer.writerows({name: encode(value) for name, value in row.items()} for row in rows)
    return file.getvalue()


def _format_cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    return sanitize_text(f"{value:,.1f}" if isinstance(value, float) else str(_encode_nested(value)))


def _encode_nested(value: Any) -> Any:
    return format_json(value) if isinstance(value, dict | list) else value


def _colour_state(padded: str, text: str, *, colour: bool) -> str:
    return f"\x1b[{COLOURS[text]}m{padded}\x1b[0m" if colour and text in COLOURS else padded
