"""The function for the transform `python`. The nodes get a copy of this file."""

from typing import Any


def add_total(row: dict[str, Any]) -> dict[str, Any] | None:
    return {**row, "total": row["qty"] * 3} if row["qty"] >= 10 else None
