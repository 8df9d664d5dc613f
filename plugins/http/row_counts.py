"""Compares the rows that were read with the total that an API reports. Pure.

Many totals are a little too high, because they count rows that a permission or a filter removes from the pages. So a
shortfall is evidence of a loss only if a page is missing. The state of a page keeps what is needed to tell:

    total       the API's total
    read        the entries so far
    size        the most entries in one page
    hidden      the places that were left empty in nearly full pages
    has_room    the last page with rows was not full, as is usual at the end of a list
"""

from collections.abc import Mapping
from typing import Any

COUNT_KEYS = ("read", "size", "hidden", "has_room")
"""The keys that change from page to page, even if the pages form a circle."""
MAX_HIDDEN_ROWS = 5
MAX_HIDDEN_SHARE = 0.1
"""After a full page, a total may be higher by so many rows, if they are at most this share of those that were read."""
NEARLY_FULL = 0.75
"""The share of its size from which a page is taken for a full one that has lost some rows to a filter."""


def add_page_counts(state: Mapping[str, Any], entries: int, *, may_hide_rows: bool) -> dict[str, Any]:
    """Return the counts after a page with so many new entries. `may_hide_rows`: the next page does not move up."""
    counts = {key: state[key] for key in COUNT_KEYS if key in state}
    counts["read"] = state.get("read", 0) + entries
    if not entries:
        return counts

    size = counts["size"] = max(state.get("size", 0), entries)
    counts.pop("has_room", None)
    if entries < size:
        counts["has_room"] = True
    if may_hide_rows and NEARLY_FULL * size <= entries < size:
        counts["hidden"] = state.get("hidden", 0) + size - entries
    return counts


def count_missing_rows(counts: Mapping[str, Any], total: int) -> int:
    """Count the rows of a total that neither were read nor have left an empty place in a page."""
    return max(0, total - int(counts["read"]) - int(counts.get("hidden", 0)))


def lacks_page(counts: Mapping[str, Any], total: int) -> bool:
    """Check whether a list that ends with these counts lacks a page of its total, and not only some hidden rows."""
    missing = count_missing_rows(counts, total)
    if missing >= counts.get("size", 1):
        return True
    if counts.get("has_room") or counts.get("hidden"):  # uneven pages show that the API does hide rows
        return False
    return missing > min(MAX_HIDDEN_ROWS, MAX_HIDDEN_SHARE * counts["read"])
