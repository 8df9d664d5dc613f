"""The contract suites on real servers. `test_sources` and `test_sinks` run them on SQLite."""

import pytest

from collect_node.plugin import Range, Record, Since
from collect_node.plugin.testing import SinkTarget, check_sink, check_source
from plugins.sql.reading import sizing
from plugins.sql.reading.source import SqlSource
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase, base
from tests.plugins.sample_data import make_request

__all__ = ["base"]

pytestmark = pytest.mark.core

ROWS: list[Record] = [
    {
        "id": number,
        "at": f"2024-{1 + number % 3:02d}-{1 + number % 28:02d}T10:00:00.{number:06d}" if number % 10 else None,
        "text": ["plain", "a 'quoted' %s $1 ?", "two\r\nlines", "naïve\n\nüñí", ""][number % 5],
    }
    for number in range(1, 61)
]
RANGE = Range(field="at", from_="2024-01-01", to="2024-04-01", step="month")
REQUESTS = {
    "full": (make_request(), ROWS),
    "shards": (make_request(hints={"shards": 4}), ROWS),
    "range": (make_request(mode="range", range=RANGE), [row for row in ROWS if row["at"]]),
    "gaps": (
        make_request(mode="range", range=RANGE, ranges=[("2024-01-01", "2024-02-01"), ("2024-03-01", "2024-04-01")]),
        [row for row in ROWS if (row["at"] or "").startswith(("2024-01", "2024-03"))],
    ),
    "numbers": (make_request(mode="range", range=Range(field="id", from_=5, to=20.5)), ROWS[4:20]),
    "incremental": (make_request(mode="incremental", since=Since("id", 9)), ROWS[9:]),
    "inclusive": (make_request(mode="incremental", since=Since("id", 9, inclusive=True)), ROWS[8:]),
    "first": (make_request(mode="incremental", since=Since("at", keyed=True)), ROWS),
    "later": (
        make_request(mode="incremental", since=Since("at", "2024-03-02T10:00:00.000029Z", inclusive=True, keyed=True)),
        [row for row in ROWS if not row["at"] or row["at"] >= "2024-03-02T10:00:00.000029"],
    ),
}
TABLES = {
    "key": "CREATE TABLE t (id integer PRIMARY KEY, at {time}, text {text})",
    "index": "CREATE TABLE t (id integer PRIMARY KEY, at {time}, text {text}); CREATE INDEX i ON t (at)",
}


def fill_table(base: ScratchDatabase, table: str) -> None:
    time, text = ("datetime(6)", "varchar(99)") if base.server.startswith("mysql") else ("timestamp", "text")
    base.run(*TABLES[table].format(time=time, text=text).split("; "))
    for row in ROWS:
        values = [
            str(row["id"]),
            *("NULL" if row[name] is None else quote_literal(row[name]) for name in ("at", "text")),
        ]
        base.run(f"INSERT INTO t VALUES ({', '.join(values)})")


def quote_literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def trim_timestamp(row: Record) -> Record:
    """Times have no zeros at their end."""
    return {**row, "at": row["at"] and row["at"].rstrip("0")}


@pytest.mark.parametrize("table", sorted(TABLES))
@pytest.mark.parametrize("name", sorted(REQUESTS))
async def test_the_source_meets_the_contract(
    base: ScratchDatabase, table: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizing, "MIN_ROWS_TO_SHARD", 10)
    fill_table(base, table)
    request, expected = REQUESTS[name]
    options, rows = SqlSource.Options(url=base.url, table="t"), [*map(trim_timestamp, expected)]
    await check_source(SqlSource, options, request=request, expected=rows, sizes=(13, 1000))


@pytest.mark.parametrize("mode", sorted(SqlSink.modes))
async def test_the_sink_meets_the_contract(base: ScratchDatabase, mode: str) -> None:
    def target(name: str) -> SinkTarget:
        return SinkTarget(
            options=SqlSink.Options(url=base.url, table=f'we"`ird {name}'),
            stored=lambda: base.read_table(f'we"`ird {name}'),
            mode=mode,
            key=("id",) if mode == "upsert" else (),
        )

    await check_sink(SqlSink, target, seeds=5)
