"""Rows that leave the filter of an incremental task, on a real node. A plain SELECT on the source is the oracle."""

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import Client
from tests.node.execution.pipeline.real_jobs import query_sqlite, use_fields
from tests.node.running import RunningNode, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.core]

CODE = """\
import pyarrow as pa
import pyarrow.compute as pc


def keep_row(row):
    return {"id": row["id"], "n": row["n"], "version": row["version"]} if row["n"] >= 5 else None


def keep_batch(table: pa.Table):
    return table.filter(pc.field("n") >= 5)


def shift(row):
    return {**row, "id": row["id"] + 1} if row["n"] >= 5 else None
"""
FILTER = use_fields(where="n >= 5")
CAST = FILTER | {"types": {"code": "integer"}}


def use_python(name: str) -> dict[str, str]:
    return {"plugin": "python", "function": f"code.py:{name}"}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("node")
    (root / "code.py").write_text(CODE)
    functions = "code.py:keep_row,code.py:keep_batch,code.py:shift"
    with closing(RunningNode(root, settings={"exec.functions": functions})) as running:
        running.run(wait_until_ready(running.app))
        yield running


class Shop:
    """A table `t` with a cursor, and an incremental task that copies it."""

    def __init__(self, node: RunningNode) -> None:
        self.name = f"shop{len([*node.root.glob('shop*')])}"
        self.folder = node.root / self.name
        self.folder.mkdir()
        self._client = Client(node.url)
        self.refreshes = False
        self._version = 0
        self._is_submitted = False
        self.query("CREATE TABLE t (id INTEGER PRIMARY KEY, code TEXT, n INTEGER, version INTEGER)")

    def query(self, statement: str, file: str = "source.db") -> list[tuple[Any, ...]]:
        return sorted(query_sqlite(self.folder / file, statement))

    def set_rows(self, values: dict[int, int], code: str = "") -> None:
        self._version += 1
        rows = ", ".join(str((key, code or str(key + 100), n, self._version)) for key, n in values.items())
        self.query(f"INSERT OR REPLACE INTO t VALUES {rows}")

    def run_task(self, step: dict[str, Any], sink: dict[str, Any], *, code: str = "", **more: Any) -> str:
        """Run the task to its end, and return its warnings, or its error if that has this `code`.

        The first call submits it.
        """
        spec = {
            "name": self.name,
            "mode": "incremental",
            "incremental": {"field": "version"},
            "source": {"plugin": "sql", "path": f"{self.name}/source.db", "table": "t"},
            "transform": [step],
            "sink": {"plugin": "sql", "path": f"{self.name}/copy.db", "table": "t", **sink},
        }
        if self._is_submitted:
            self._client.run(
                self.name, full_refresh=self.refreshes, yes=self.refreshes, check=False, timeout=HANG_TIMEOUT
            )
        else:
            self._client.wait(self._client.submit(spec | more)[0].id, check=False, timeout=HANG_TIMEOUT)
        self._is_submitted = True
        run = self._client.get_task(self.name).run
        assert run is not None
        assert run.error_code == code if code else not run.error, run.error
        return run.error or " ".join(run.warnings)


@pytest.fixture
def shop(node: RunningNode) -> Shop:
    return Shop(node)


@pytest.mark.parametrize(
    ("step", "sink", "copied", "wanted"),
    [
        (FILTER, {}, "id, n FROM t", "id, n"),
        (FILTER, {"on_delete": "soft_delete"}, "id, n FROM t WHERE _deleted_at IS NULL", "id, n"),
        (CAST, {"key": ["code"], "on_delete": "delete"}, "code, n FROM t", "code + 0, n"),
        (FILTER | {"compute": {"ref": "id * 2"}, "set": {"a": 1}}, {"key": ["a", "ref"]}, "ref, n FROM t", "id * 2, n"),
        (use_python("keep_row"), {}, "id, n FROM t", "id, n"),
        (use_python("keep_batch"), {"key": ["id"]}, "id, n FROM t", "id, n"),
    ],
)  # fmt: skip
def test_a_row_that_leaves_the_filter_leaves_the_copy(
    shop: Shop, step: Any, sink: Any, copied: str, wanted: str
) -> None:
    chance = random.Random(copied)
    for values in ({key: chance.randrange(10) for key in range(count)} for count in (30, 20)):
        shop.set_rows(values)
        assert shop.run_task(step, sink) == ""
        assert shop.query(f"SELECT {copied}", "copy.db") == shop.query(f"SELECT {wanted} FROM t WHERE n >= 5")
    shop.set_rows(dict.fromkeys(range(30), 0))
    assert shop.run_task(step, sink) == ""
    assert shop.query(f"SELECT {copied}", "copy.db") == []


@pytest.mark.parametrize(
    ("step", "sink", "is_shared", "warning"),
    [
        (FILTER, {"on_delete": "keep"}, False, ""),
        (FILTER, {}, True, "has rows from elsewhere"),
        (use_python("shift"), {"key": ["id"]}, False, "the key of such a row is unknown"),
    ],
)
def test_a_row_stays_if_the_user_asks_or_is_told(
    shop: Shop, step: Any, sink: Any, warning: str, *, is_shared: bool
) -> None:
    if is_shared:
        shop.query("CREATE TABLE t (id INTEGER PRIMARY KEY, code TEXT, n INTEGER, version INTEGER)", "copy.db")
        shop.query("INSERT INTO t VALUES (3, 'mine', 0, 0)", "copy.db")
    shop.set_rows({1: 5, 2: 5, 3: 0})
    assert shop.run_task(step, sink) == ""
    before = shop.query("SELECT * FROM t", "copy.db")
    shop.set_rows({2: 0, 3: 0})
    warnings = shop.run_task(step, sink, code="gap" if warning else "")
    assert warning in warnings if warning else not warnings
    assert shop.query("SELECT * FROM t", "copy.db") == before


def test_a_rejected_row_keeps_its_earlier_version(shop: Shop) -> None:
    shop.set_rows({1: 5, 2: 5})
    shop.run_task(CAST, {})
    shop.set_rows({1: 6, 2: 0}, code="none")
    shop.run_task(CAST, {})
    assert shop.query("SELECT id, n FROM t", "copy.db") == [(1, 5)]


def test_the_latest_version_in_the_files_decides(shop: Shop) -> None:
    source = {"plugin": "csv", "path": f"{shop.name}/*.csv"}
    files = [
        "1,5,1\n1,0,2\n2,5,2\n2,0,1\n3,0,2\n3,5,1\n4,5,3\n5,5,3\n",
        "4,0,1\n5,0,4\n",
    ]
    for number, (lines, expected) in enumerate(zip(files, ([(2,), (4,), (5,)], [(2,), (4,)]), strict=True)):
        Path(shop.folder / f"{number}.csv").write_text(f"id,n,version\n{lines}")
        assert shop.run_task(FILTER, {"key": ["id"]}, source=source) == ""
        assert shop.query("SELECT id FROM t", "copy.db") == expected


def test_a_dropped_row_spares_the_copy_of_another_row_with_its_key(shop: Shop) -> None:
    sink = {"key": ["code"]}
    shop.set_rows({1: 5}, code="shared")
    shop.set_rows({9: 0})  # a run reads the rows at its cursor again
    shop.run_task(FILTER, sink)
    shop.set_rows({2: 0}, code="shared")
    assert shop.run_task(FILTER, sink) == ""
    assert shop.query("SELECT id, code FROM t", "copy.db") == [(1, "shared")]
    shop.set_rows({0: 0, 1: 0, 2: 0}, code="shared")
    assert shop.run_task(FILTER, sink) == ""
    assert shop.query("SELECT id FROM t", "copy.db") == []


@pytest.mark.parametrize("has_primary_key", [True, False])
def test_the_removal_of_a_key_that_rows_share_stops_the_table(shop: Shop, *, has_primary_key: bool) -> None:
    if not has_primary_key:
        shop.query("DROP TABLE t")
        shop.query("CREATE TABLE t (id INTEGER, code TEXT, n INTEGER, version INTEGER)")
    shop.set_rows({1: 5, 2: 5}, code="shared")
    shop.set_rows({9: 0})
    assert shop.run_task(FILTER, {"key": ["code"]}) == ""
    shop.set_rows({2: 0}, code="shared")
    for _ in range(2):
        assert "the key code is not unique" in shop.run_task(FILTER, {"key": ["code"]}, code="doubt")
        assert shop.query("SELECT code FROM t", "copy.db") == [("shared",)]


@pytest.mark.parametrize("has_index", [True, False])
def test_a_copy_without_the_primary_key_trusts_a_key_that_has_not_repeated(shop: Shop, *, has_index: bool) -> None:
    if has_index:
        shop.query("CREATE UNIQUE INDEX by_code ON t (code)")
    step = FILTER | {"drop": ["id"]}
    shop.set_rows({1: 5, 2: 5})
    shop.run_task(step, {"key": ["code"]})
    shop.set_rows({2: 0})
    assert shop.run_task(step, {"key": ["code"]}) == ""
    assert shop.query("SELECT code FROM t", "copy.db") == [("101",)]


def test_a_computed_key_is_no_gap_if_the_cursor_sees_no_edits(shop: Shop) -> None:
    for values in ({1: 5}, {2: 0, 3: 5}):
        shop.set_rows(values)
        assert shop.run_task(use_python("shift"), {"key": ["id"]}, incremental={"field": "id"}) == ""


@pytest.mark.parametrize("deletes", [False, True])
def test_a_refresh_after_a_failed_first_run_is_partial_only_if_rows_stay(shop: Shop, *, deletes: bool) -> None:
    step = use_fields(set={"a": 1})
    shop.set_rows({1: 9, 2: 9})
    with pytest.raises(AssertionError, match=r"expect\.records"):
        shop.run_task(step, {}, expect={"records": 3})
    shop.set_rows({3: 9, 4: 9})
    shop.query(f"DELETE FROM t WHERE id = 2 AND {deletes}")
    shop.refreshes = True
    assert bool(shop.run_task(step, {}, code="gap" if deletes else "")) == deletes
    assert shop.query("SELECT id FROM t", "copy.db") == [(1,), (2,), (3,), (4,)]


def test_a_refresh_removes_the_filtered_rows_of_a_run_that_was_never_published(shop: Shop) -> None:
    shop.set_rows({1: 9, 2: 9})
    with pytest.raises(AssertionError, match=r"expect\.records"):
        shop.run_task(FILTER, {}, expect={"records": 3})
    assert shop.query("SELECT id FROM t", "copy.db") == [(1,), (2,)]
    shop.set_rows({1: 0, 3: 9, 4: 9, 5: 9})
    shop.query("DELETE FROM t WHERE id = 2")
    shop.refreshes = True
    warnings = shop.run_task(FILTER, {}, code="gap")
    assert shop.query("SELECT id FROM t WHERE id <> 2", "copy.db") == shop.query("SELECT id FROM t WHERE n >= 5")
    assert "may keep those that the source no longer has" in warnings
    assert shop.run_task(FILTER, {}) == ""
    assert shop.query("SELECT id FROM t", "copy.db") == shop.query("SELECT id FROM t WHERE n >= 5")
