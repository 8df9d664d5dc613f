"""Rewording a notice changes no decision."""

import codecs
from pathlib import Path

import msgspec
import pytest

from collect_node._plugin.notices import SCHEMA_CHANGE, Notice, read_schema_change
from collect_node.plugin import Since
from collect_node.schema.tasks import Run
from node.base.error_summary import normalize_error
from node.execution.checks.rewinds import STATE_KEY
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


def create_task(folder: Path, source: dict[str, str]) -> RealTask:
    sink = {"plugin": "sql", "url": "sqlite:copy.db", "table": "t"}
    return RealTask(folder, source=source, sink=[sink], mode="incremental", incremental={"field": "n"})


@pytest.mark.usefixtures("reworded")
async def test_a_site_still_finds_a_reworded_rewind(tmp_path: Path) -> None:
    query_sqlite(tmp_path / "shop.db", "CREATE TABLE t AS SELECT 1 AS n")
    task = create_task(tmp_path, {"plugin": "sql", "url": "sqlite:shop.db", "table": "t"})
    notes = {STATE_KEY: {"cursor": 9, "highest": 1, "has_missed": True}}
    planned = await task.run_job("plan", mode="incremental", cursor=9, since=Since("n", 9, False), notes=notes)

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
