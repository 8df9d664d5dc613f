"""Tables, views and queries without a key: every row is copied once, and equal rows are all kept."""

import contextlib
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Batch, CollectContext, Permanent, ShardPlan
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.reading.source import SqlSource
from tests.plugins.copies import CopyRunner
from tests.plugins.databases import Session, open_session
from tests.plugins.sample_data import make_request


@pytest.fixture(params=["postgresql", "mariadb", "mysql8", "mysql9", "sqlite"])
def session(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Session]:
    with open_session(request, request.param, tmp_path) as opened:
        if request.param == "sqlite":
            opened.run("PRAGMA journal_mode = WAL")
        opened.run("CREATE TABLE t (n int, v int, at int, day varchar(10))")
        opened.run("CREATE VIEW shown AS SELECT * FROM t")
        yield opened


def insert_rows(session: Session, chance: random.Random, count: int, tick: int) -> None:
    cursors = [f"{tick}, 'v{tick}'"] * 4 + ["NULL, NULL"]
    rows = (f"({chance.randrange(3)}, {tick}, {chance.choice(cursors)})" for _ in range(count))
    session.run(f"INSERT INTO t VALUES {', '.join(rows)}")


def count_rows(session: Session) -> Counter[tuple[int, int]]:
    return Counter((n, v) for n, v in session.run("SELECT n, v FROM t"))


async def read_shard(session: Session, folder: Path, resume: Any, stop: int = 0, change: str = "") -> list[Batch]:
    """`stop`: end after this many batches. `change`: a statement to run after each batch."""
    source, batches = SqlSource(), []
    await source.initialize(make_context(SqlSource.Options(url=session.url, table="shown"), roots=FolderRoots(folder)))
    context = CollectContext(request=make_request(), shard=ShardPlan(key="0000"), resume=resume, batch_records=7)
    try:
        async with contextlib.aclosing(source.collect(context)) as stream:  # type: ignore[type-var]
            async for batch in stream:
                batches.append(batch)
                if change:
                    session.run(change)
                if len(batches) == stop:
                    break
    finally:
        await source.shutdown()
    return batches


def count_records(batches: list[Batch]) -> Counter[tuple[int, int]]:
    return Counter((record["n"], record["v"]) for batch in batches for record in batch.records)


async def test_a_run_is_a_snapshot(session: Session, tmp_path: Path) -> None:
    insert_rows(session, random.Random(1), 100, 1)
    before = count_rows(session)
    assert count_records(await read_shard(session, tmp_path, None, change="UPDATE t SET v = v + 1")) == before


async def test_a_run_continues_or_says_that_it_cannot(session: Session, tmp_path: Path) -> None:
    insert_rows(session, random.Random(1), 100, 1)
    first = await read_shard(session, tmp_path, None, stop=3)
    insert_rows(session, random.Random(2), 20, 2)
    assert count_records(first + await read_shard(session, tmp_path, first[-1].end)) == count_rows(session)
    session.run("DELETE FROM t WHERE n = 1")
    with pytest.raises(Permanent, match="has changed while the run was interrupted"):
        await read_shard(session, tmp_path, first[-1].end)


@pytest.mark.costly
@pytest.mark.parametrize("field", ["at", "day"])
async def test_incremental_runs_tell_equal_rows_apart(session: Session, tmp_path: Path, field: str) -> None:
    chance = random.Random(3)
    options = SqlSource.Options(url=session.url, query="SELECT * FROM t")
    copy = CopyRunner(SqlSource, options, tmp_path, "copy", keyed=False, chance=chance)
    for tick in (1, 1, 2, 3, 3):
        insert_rows(session, chance, 12, tick)
        if tick == 2:  # rows below the upper bound
            insert_rows(session, chance, 12, 3)
        await copy.run(field)
        assert copy.read() == count_rows(session)
    assert not copy.alerts
