"""Runs the tasks of a batch whose sink guesses the types of their columns."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Record
from node.core.protocol.jobs import JobReport
from node.execution.jobs import small_runs
from plugins.catalog.traits import TRAITS
from tests.plugins.databases import Session, open_session, query_file
from tests.plugins.sql.writing.batch_tasks import BATCH, name_task
from tests.support.group_commits import Worker, create_worker

USUAL: Record = {
    "zoned": "2024-01-01T23:30:00-05:00",
    "naive": "2024-01-01 23:30:00.500",
    "day": "2024-01-31",
    "flag": True,
    "price": 2.0,
    "amount": 7,
}


@pytest.fixture(params=["postgresql", "mariadb", "mysql8", "sqlite", "duckdb"])
def worker(
    request: pytest.FixtureRequest, shared: dict[Any, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Worker]:
    """Its source counts as an API, so the sink recognises times in texts."""
    monkeypatch.setitem(TRAITS, "pages", TRAITS["http"])
    if "path" in request.fixturenames and request.getfixturevalue("path") == "steps":
        monkeypatch.setattr(small_runs, "MAX_RECORDS", 0)

    if request.param == "duckdb":
        session = Session("duckdb:copy.duckdb", lambda statement: query_file(tmp_path / "copy.duckdb", statement))
        yield create_worker(session, shared, tmp_path)
        return
    with open_session(request, request.param, tmp_path) as session:
        yield create_worker(session, shared, tmp_path)


async def store_rows(worker: Worker, first: int, rows: Sequence[Record], **fields: Any) -> JobReport:
    """Run one task, by default of `BATCH`, whose rows get the ids from `first` on."""
    page = [{"id": number, **row} for number, row in enumerate(rows, first)]
    report = await worker.run(name_task(first), page, **{"batch": BATCH} | fields)
    assert (report.state, report.counts.dead) == ("done", 0), report.error
    return report
