"""Writes the tables of the generated parts."""

import re
from collections.abc import Iterable, Sequence


def render_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(map(_format_cell, line)) + " |" for line in lines)


def format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _format_cell(text: str) -> str:
    """A line break would end the table."""
    return re.sub(r"\s*\n\s*", " ", text)
