"""The functions for the source and the transform `python`. The nodes get a copy of this file."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from collect_node.plugin import Permanent


def add_total(row: dict[str, Any]) -> dict[str, Any] | None:
    return {**row, "total": row["qty"] * 3} if row["qty"] >= 10 else None


def read_files(config: dict[str, str], state: dict[str, str]) -> Iterator[object]:
    if not (folder := Path(config["folder"])).exists():
        raise Permanent(f"{folder.name} does not exist")
    for file in sorted(folder.iterdir()):
        if file.name > state.get("last", ""):
            yield map(json.loads, file.read_text().splitlines())
            state["last"] = file.name
            yield state
