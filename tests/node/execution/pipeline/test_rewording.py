"""Rewording a notice changes no decision."""

import codecs
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node._plugin.notices import SCHEMA_CHANGE, Notice, read_schema_change
from collect_node.plugin import Since
from collect_node.schema.tasks import Run
from node.base.error_summary import normalize_error
from node.core.protocol.wire import WireReport
from node.execution.host.notices import JobNotices
from node.features.sites.uplink.reports import _find_rewinds
from node.services.tasks.queries.streams import _find_changed_table
from state.facts import Totals
from tests.node.execution.pipeline.real_jobs import RealTask, query_sqlite


def reword(text: str) -> str:
    """Change every word of a text. Doing it twice restores them."""
    return codecs.encode(text, "rot13")


@pytest.fixture
def reworded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reword each warning and schema change of a job."""
    monkeypatch.setattr(JobNotices, "_mask_notice", lambda _, text: reword(text))


async def run_after_cursor(task: RealTask, cursor: int, run: str) -> WireReport:
    fields: dict[str, Any] = {"run": run, "mode": "incremental", "cursor": cursor, "since": Since("n", cursor, False)}
    planned = await task.run_job("plan", **fields)
    if not planned.plans:
        return planned
    return await task.run_job("solo", plan=planned.plans[0], schema=planned.schema, **fields)


def create_task(folder: Path, source: dict[str, str]) -> RealTask:
    sink = {"plugin": "sql", "url": "sqlite:copy.db", "table": "t"}
    return RealTask(folder, source=source, sink=[sink], mode="incremental", incremental={"field": "n"})


@pytest.mark.usefixtures("reworded")
async def test_a_reworded_schema_change_still_warns_of_the_earlier_rows(tmp_path: Path) -> None:
    task = create_task(tmp_path, {"plugin": "jsonl", "path": "rows.jsonl"})
    (tmp_path / "rows.jsonl").write_text('{"n": 1}\n')
    await run_after_cursor(task, 0, "run-1")

    (tmp_path / "rows.jsonl").write_text('{"n": 1, "price": 5}\n{"n": 2, "price": 6}\n')
    counts = (await run_after_cursor(task, 1, "run-2")).counts

    assert list(map(reword, counts.schema_changes)) == ["column price was added as int64"]
    assert "NULL in the earlier rows: price" in reword(str(counts.warnings))


@pytest.mark.usefixtures("reworded")
async def test_a_site_still_finds_a_reworded_rewind(tmp_path: Path) -> None:
    query_sqlite(tmp_path / "shop.db", "CREATE TABLE t AS SELECT 1 AS n")
    task = create_task(tmp_path, {"plugin": "sql", "url": "sqlite:shop.db", "table": "t"})
    planned = await task.run_job("plan", mode="incremental", cursor=9, since=Since("n", 9, False))

    totals = Totals().add(msgspec.msgpack.decode(msgspec.msgpack.encode(planned.counts), type=Totals))
    run = Run(id="run", state="succeeded", warnings=list(totals.warnings), notices=totals.notices or {})
    (rewind,) = _find_rewinds(run)
    assert rewind.summary.startswith("the source went back")


def test_the_table_of_a_schema_change_comes_from_its_notice() -> None:
    text = Notice(SCHEMA_CHANGE, "orders_history").attach("unlike table users, it has lost a column")
    assert _find_changed_table(read_schema_change(text), ["users", "orders"]) == "orders"


def test_reworded_errors_fall_into_the_same_groups() -> None:
    errors = ["no table 'a'; create it", "no table 'b'; rename it", "took 5 s", "took 71 s", "no column 'a'"]
    for texts in (errors, map(reword, errors)):
        causes = list(map(normalize_error, texts))
        assert list(map(causes.index, causes)) == [0, 0, 2, 2, 4]
