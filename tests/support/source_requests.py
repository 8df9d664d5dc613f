"""The rows and the requests with which sources are checked against their contract."""

import csv
import io

import pytest

from collect_node.plugin import Range, Record, Since
from tests.plugins.sample_data import make_request

ROWS: list[Record] = [
    {
        "id": str(number),
        "at": f"2024-{1 + number % 3:02d}-{1 + number % 28:02d}T10:00:00+02:00" if number % 10 else "NA",
        "text": ["plain", 'a "quoted", field', "two\r\nlines", "naïve\n\nüñí", ""][number % 5],
    }
    for number in range(1, 61)
]
RANGE = Range(field="at", from_="2024-01-01", to="2024-04-01", step="month")
REQUESTS = {
    "full": (make_request(), ROWS),
    "shards": (make_request(hints={"shards": 4}), ROWS),
    "range": (make_request(mode="range", range=RANGE), [row for row in ROWS if row["at"] != "NA"]),
    "gaps": (
        make_request(mode="range", range=RANGE, ranges=[("2024-01-01", "2024-02-01"), ("2024-03-01", "2024-04-01")]),
        [row for row in ROWS if row["at"].startswith(("2024-01", "2024-03"))],
    ),
    "incremental": (
        make_request(mode="incremental", since=Since("id", "9")),
        [row for row in ROWS if int(row["id"]) > 9],
    ),
    "inclusive": (
        make_request(mode="incremental", since=Since("id", 9, inclusive=True)),
        [row for row in ROWS if int(row["id"]) >= 9],
    ),
    "first": (make_request(mode="incremental", since=Since("id")), ROWS),
}
requests = pytest.mark.parametrize("name", sorted(REQUESTS))


def encode_csv(rows: list[Record]) -> bytes:
    text = io.StringIO(newline="")
    writer = csv.DictWriter(text, list(rows[0]))
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue().encode()
