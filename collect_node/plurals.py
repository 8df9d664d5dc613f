"""Formats a number with its noun, and a long list of names, for the messages of all parts of the project."""

from collections.abc import Sequence


def format_count(number: float, noun: str, plural: str = "") -> str:
    """Format as "1 row" or "1,200 rows". Give `plural` if it is not the noun with an s."""
    text = f"{round(number):,}"
    return f"1 {noun}" if text == "1" else f"{text} {plural or noun + 's'}"


def abbreviate_names(names: Sequence[str], limit: int = 3) -> str:
    """Join the first names, as in "a, b, c and 4 more"."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit:,} more" if len(names) > limit else "")
