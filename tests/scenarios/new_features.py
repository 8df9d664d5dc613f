"""The features that the previous release would misread. A mesh refuses them until all its nodes are upgraded.

`make upgrade-test` tries each of them. A feature that calls `require_upgraded_mesh` adds one line to `NEW_FEATURES`.
After a release, raise `PREVIOUS_VERSION` and empty the list.
"""

from pathlib import Path
from typing import Any, NamedTuple

import openpyxl

PREVIOUS_VERSION = "3.2.0"
PLAIN_TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
WORKBOOK = {"plugin": "excel", "path": "sales.xlsx", "sheet": "Sales"}


class NewFeature(NamedTuple):
    """`pointer`: what the refusal names. `settings`: the keys that it adds to `PLAIN_TASK`, or replaces there."""

    pointer: str
    settings: dict[str, Any]


NEW_FEATURES = [
    NewFeature("/data_timezone", {"data_timezone": "Asia/Shanghai"}),
    NewFeature("/expect/hold_deletes_percent", {"expect": {"hold_deletes_percent": 90}}),
    NewFeature("/batch", {"batch": "nightly"}),
    NewFeature("/schedule", {"schedule": "2020-01-01T00:00Z"}),
    NewFeature("/after_batch", {"after_batch": "nightly"}),
    NewFeature("/source/header_row", {"source": WORKBOOK | {"header_row": [1, 2]}}),
    NewFeature("/source/header_row", {"source": WORKBOOK | {"header_row": {"Sales": [1, 2]}}}),
    NewFeature("/source/skip_footer", {"source": WORKBOOK | {"skip_footer": {"Sales": 1}}}),
    NewFeature("/source/encoding", {"source": {"plugin": "jsonl", "path": "cities.jsonl", "encoding": "gbk"}}),
]


def write_source_files(root: Path) -> None:
    """Write the files that the tasks of `NEW_FEATURES` read."""
    (root / "cities.jsonl").write_text('{"city": "北京"}\n', encoding="gbk")

    workbook = openpyxl.Workbook(write_only=True)
    sheet = workbook.create_sheet("Sales")
    for row in (["2024", "2025"], ["Q4", "Q1"], [1, 2], [3, 4]):
        sheet.append(row)
    workbook.save(root / "sales.xlsx")
