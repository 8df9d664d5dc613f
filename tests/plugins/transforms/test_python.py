"""The transform `python` on a real node: its values and types, its key, its errors, and the code that it may run."""

import asyncio
import datetime as dt
import json
import sqlite3
import uuid
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

from collect_node import Client, ClientError
from collect_node._data.types import build_schema
from collect_node.plugin import Batch
from collect_node.schema.results import RunResult
from plugins.transforms.arrow_batches import ArrowBatch
from tests.node.running import RunningNode, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, wait_until

CODE = """\
import pyarrow as pa
import pyarrow.compute as pc
from decimal import Decimal


def show(row):
    return {**row, "seen": repr(row)}


def triple(row):
    row["total"] = row["price"] * 3
    row["name"] = len(row["name"])
    row["meta"]["tags"].append("new")
    del row["secret"]
    return row


def triple_batch(table: pa.Table):
    table = table.filter(pc.field("id") > 1).drop_columns("secret")
    return table.append_column("total", pc.multiply(table["price"], pa.scalar(Decimal(3))))


def multiply_batch(table: pa.Table):
    return table.append_column("total", pc.multiply(table["price"], table["id"]))


def keep_batch(batch: pa.RecordBatch):
    return batch


def split(row):
    for line in range(row["id"] - 1):
        row["line"] = line
        yield row


def upper(row):
    return {**row, "v": row["v"].upper()}


def shift(row):
    return {**row, "id": row["id"] + 10}


def drop_key(row):
    return {"v": row["v"]}


def shift_batch(table: pa.Table):
    return table.set_column(0, "id", pc.add(table["id"], 10))


def fail(row):
    if row["id"] == 2:
        raise ValueError(f"cannot use {row['v'][::-1]}")
    return row


def fail_batch(table: pa.Table):
    return table.select(["nothing"])


def give_number(row):
    return 7


def give_set(row):
    return {**row, "v": {1}} if row["id"] == 2 else row


def forget(row):
    row["v"] = "x"


def leave(row):
    raise SystemExit(0)
"""
NAMES = [line[4:].partition("(")[0] for line in CODE.splitlines() if line.startswith("def ")]
TYPED = pa.table({
    "id": pa.array([1, 2], pa.int16()),
    "price": pa.array([Decimal("2.99"), Decimal("0.10")], pa.decimal128(12, 2)),
    "ratio": pa.array([0.1, None], pa.float32()),
    "at": pa.array([dt.datetime(2024, 1, 31, 10, tzinfo=dt.UTC)] * 2, pa.timestamp("ms", "UTC")),
    "day": [dt.date(2024, 1, 31), None],
    "ref": pa.array([uuid.UUID(int=7).bytes] * 2, pa.binary(16)).cast(pa.uuid()),
    "data": [b"\x00\xff", b""],
    "name": ["Ada", "Grace"],
    "meta": [{"tags": ["a"]}, {"tags": []}],
    "secret": ["s", "t"],
})  # fmt: skip


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("node")
    (root / "code.py").write_text(CODE)
    (root / "edited.py").write_text("import rates\n\ndef run(row):\n    return {**row, 'v': rates.RATE}\n")
    (root / "rates.py").write_text("RATE = 'one'\n")
    pq.write_table(TYPED, root / "typed.parquet")
    functions = ",".join(["edited.py:run", *(f"code.py:{name}" for name in NAMES)])
    with closing(RunningNode(root, settings={"exec.functions": functions})) as running:
        running.run(wait_until_ready(running.app))
        yield running


class Route:
    """Runs tasks that have names and files of their own. The default source is a table with the rows 1 to 3."""

    def __init__(self, node: RunningNode) -> None:
        self.client = Client(node.url)
        self.root = node.root
        self.name = f"t{len(list(node.root.glob('t*.db')))}"
        self.query("CREATE TABLE a (id INTEGER PRIMARY KEY, v TEXT)")
        self.query("INSERT INTO a VALUES (1, 'ada'), (2, 'grace'), (3, 'alan')")

    def query(self, statement: str, suffix: str = "") -> list[Any]:
        with closing(sqlite3.connect(self.root / f"{self.name}{suffix}.db")) as db, db:
            return db.execute(statement).fetchall()

    def read_copy(self) -> list[Any]:
        return self.query("SELECT * FROM a ORDER BY 1, 2", "-copy")

    def build_spec(self, function: str, **keys: Any) -> dict[str, Any]:
        return {
            "name": self.name,
            "source": {"plugin": "sql", "path": f"{self.name}.db", "table": "a"},
            "transform": [{"plugin": "python", "function": function if ":" in function else f"code.py:{function}"}],
            "sink": {"plugin": "sql", "path": f"{self.name}-copy.db", "table": "a"},
        } | keys

    def run(self, function: str, **keys: Any) -> RunResult:
        (task,) = self.client.submit(self.build_spec(function, **keys))
        return self.client.wait(task.id, check=False, timeout=HANG_TIMEOUT)

    def convert(self, function: str, source: str, suffix: str) -> Path:
        """Copy a file into a file."""
        target = f"{self.name}-out.{suffix}"
        ends = {
            "source": {"plugin": source.rpartition(".")[2], "path": source},
            "sink": {"plugin": suffix, "path": target, **({"native_types": True} if suffix == "parquet" else {})},
        }
        task = self.run(function, **ends)
        assert task.state == "succeeded", task.error
        return self.root / target


@pytest.fixture
def route(node: RunningNode) -> Route:
    return Route(node)


INCREMENTAL: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "id"}}


@pytest.mark.costly
@pytest.mark.parametrize("suffix", ["parquet", "jsonl"])
def test_a_function_gets_the_values_that_pyarrow_reads(route: Route, suffix: str) -> None:
    path = route.convert("show", "typed.parquet", suffix)
    if suffix == "parquet":
        rows = pq.read_table(path).to_pylist()
    else:
        rows = list(map(json.loads, path.read_text().splitlines()))
    names = {"datetime": dt, "Decimal": Decimal, "UUID": uuid.UUID}
    assert [eval(row["seen"], names) for row in rows] == TYPED.to_pylist()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("prices.csv", "price,zip,n\n2.99,01067,NA\n1.50,10115,4\n"),
        ("prices.jsonl", '{"price":2.99,"zip":"01067","n":null}\n{"price":3,"zip":"10115","n":4}\n'),
    ],
)
def test_numbers_in_text_are_exact_and_keep_their_spelling(route: Route, name: str, text: str) -> None:
    (route.root / name).write_text(text)
    lines = route.convert("show", name, name.rpartition(".")[2]).read_text().splitlines()
    assert "{'price': Decimal('2.99'), 'zip': '01067', 'n': None}" in "".join(lines)
    assert all(line.startswith(given.rstrip("}")) for line, given in zip(lines, text.splitlines(), strict=True))


@pytest.mark.costly
def test_untouched_columns_keep_their_types_and_others_get_new_ones(route: Route) -> None:
    result = pq.read_table(route.convert("triple", "typed.parquet", "parquet"))
    untouched = ["id", "price", "ratio", "at", "day", "ref", "data"]
    assert result.select(untouched).equals(TYPED.select(untouched))
    assert result.drop_columns(untouched).to_pydict() == {
        "name": [3, 5],
        "meta": [{"tags": ["a", "new"]}, {"tags": ["new"]}],
        "total": [Decimal("8.97"), Decimal("0.30")],
    }


@pytest.mark.costly
def test_a_function_can_take_arrow_batches(route: Route) -> None:
    result = pq.read_table(route.convert("triple_batch", "typed.parquet", "parquet"))
    assert result.drop_columns("total").equals(TYPED.slice(1).drop_columns("secret"))
    assert result["total"].to_pylist() == [Decimal("0.30")]


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "target"), [("csv", "parquet"), ("jsonl", "duckdb"), ("jsonl", "jsonl")])
def test_arrow_batches_have_exact_fractions(route: Route, kind: str, target: str) -> None:
    """Each batch needs another scale."""
    prices = ["0.1", "2.5", "2.99", "1e-7", "12345.678", "7"]
    line = "{},{}\n" if kind == "csv" else '{{"id": {}, "price": {}}}\n'
    lines = ["id,price\n"] * (kind == "csv") + [line.format(*row) for row in enumerate(prices, 3)]
    (route.root / f"{route.name}.{kind}").write_text("".join(lines))
    path = f"{route.name}-out.{target}"
    sink = {"plugin": "sql", "table": "t"} if target == "duckdb" else {"plugin": target}
    source = {"plugin": kind, "path": f"{route.name}.{kind}"}
    task = route.run("multiply_batch", source=source, sink=sink | {"path": path}, limits={"batch_records": 2})
    assert task.state == "succeeded", task.error
    with duckdb.connect(route.root / path if target == "duckdb" else ":memory:") as db:
        table = "t" if target == "duckdb" else f"'{route.root / path}'"
        rows = db.sql(f"SELECT price, total::text FROM {table} ORDER BY id").fetchall()
    expected = [(float(price), Decimal(price) * number) for number, price in enumerate(prices, 3)]
    assert [(price, Decimal(total)) for price, total in rows] == expected


@pytest.mark.costly
def test_arrow_batches_are_built_from_rows(route: Route) -> None:
    assert route.run("keep_batch", **INCREMENTAL).state == "succeeded"
    assert route.read_copy() == route.query("SELECT * FROM a")


def test_a_decimal_without_a_precision_is_a_number_in_arrow() -> None:
    rows: list[dict[str, Any]] = [{"n": "1.5"}, {"n": None}, {"n": "2.25"}]
    given = ArrowBatch(Batch("", rows, None, 3, schema=build_schema(n="decimal")))
    assert pc.sum(given.table["n"]).as_py() == Decimal("3.75")
    records, schema = given.restore_types(given.table.slice(0, 2))
    assert (list(records), schema) == (rows[:2], build_schema(n="decimal"))


@pytest.mark.costly
def test_an_empty_table_is_created_with_its_key(route: Route) -> None:
    route.query("DELETE FROM a")
    assert route.run("upper").state == "succeeded"
    assert route.query("SELECT id FROM a", "-copy") == []


@pytest.mark.costly
def test_a_row_can_become_none_or_several(route: Route) -> None:
    assert route.run("split").state == "succeeded"
    assert route.read_copy() == [(2, "grace", 0), (3, "alan", 0), (3, "alan", 1)]


@pytest.mark.costly
def test_the_key_survives(route: Route) -> None:
    route.query("ALTER TABLE a ADD version INTEGER DEFAULT 1")
    route.run("upper", mode="incremental", incremental={"field": "version"})
    route.query("UPDATE a SET v = 'new', version = 2 WHERE id = 2")
    route.client.run(route.name)
    assert route.read_copy() == route.query("SELECT id, upper(v), version FROM a")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("shift", "changes the column 'id'"),
        ("drop_key", "drops the column 'id'"),
        ("split", "several rows with the same primary key"),
        ("shift_batch", "changes the primary key"),
    ],
)
def test_an_upsert_stops_if_its_key_does_not_survive(route: Route, function: str, reason: str) -> None:
    task = route.run(function, **INCREMENTAL)
    assert task.state == "failed"
    assert reason in str(task.error)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("function", "key", "rows"), [("shift", ["id"], 3), ("split", ["id", "line"], 3), ("split", ["id"], None)]
)
def test_a_task_may_name_the_key_of_the_result(route: Route, function: str, key: list[str], rows: int | None) -> None:
    sink = route.build_spec(function)["sink"] | {"key": key}
    task = route.run(function, sink=sink, **INCREMENTAL)
    if rows is None:
        assert "only one would be stored" in str(task.error)
    else:
        assert len(route.read_copy()) == rows


def locate_line(text: str) -> str:
    return f"code.py, line {1 + CODE[: CODE.index(text)].count(chr(10))}"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("function", "reason"),
    [("fail", f"{locate_line('raise ValueError')}: cannot use ecarg"), ("give_set", "a set in the field 'v'")],
)
def test_a_row_that_fails_is_a_dead_letter(route: Route, function: str, reason: str) -> None:
    route.run(function)
    (letter,) = route.client.list_dead_letters(route.name).items
    assert letter.record == {"id": 2, "v": "grace"}
    assert reason in letter.reason
    assert route.read_copy() == [(1, "ada"), (3, "alan")]


@pytest.mark.costly
@pytest.mark.parametrize("later", [[], [{"plugin": "fields", "mask": {"v": "redact"}}]])
def test_an_exception_shows_no_masked_value(route: Route, later: list[Any]) -> None:
    step = route.build_spec("fail")["transform"][0] | {"masks": not later}
    route.run("fail", transform=[step, *later])
    (letter,) = route.client.list_dead_letters(route.name).items
    assert locate_line("raise ValueError") in letter.reason
    assert "grace" not in repr(letter)
    assert "ecarg" not in repr(letter)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("fail_batch", locate_line('return table.select(["nothing"])')),
        ("give_number", "returned an object of the class int; return a dict"),
        ("forget", "add `return row`"),
        ("leave", "raised SystemExit in"),
    ],
)
def test_a_function_that_is_wrong_for_all_rows_stops_the_run(route: Route, function: str, reason: str) -> None:
    task = route.run(function)
    assert task.state == "failed"
    assert reason in str(task.error)


@pytest.mark.parametrize(
    "function", ["os:system", "code.py:Decimal", "./code.py:show", "../code.py:show", "<caller>:0-1"]
)
def test_a_node_runs_only_the_functions_of_its_operator(route: Route, function: str) -> None:
    spec = route.build_spec(function)
    for send in (route.client.submit, route.client.try_task):
        with pytest.raises(ClientError, match=r"\[exec\] functions"):
            send(spec)


def test_a_tenant_runs_no_function(route: Route) -> None:
    route.client.create_tenant("guests", {})
    spec = route.build_spec("show", tenant="guests", source={"plugin": "bench"})
    with pytest.raises(ClientError, match="isolated tenant cannot run Python functions"):
        route.client.submit(spec)


@pytest.mark.slow
def test_edited_code_does_not_add_to_the_rows_of_the_old_code(route: Route, node: RunningNode) -> None:
    spec = route.build_spec("edited.py:run", **INCREMENTAL)
    route.client.run(spec)
    (route.root / "rates.py").write_text("RATE = 'two'\n")
    route.query("INSERT INTO a VALUES (4, 'new')")
    stored = route.client.get_task(route.name).spec
    assert stored is not None
    with pytest.raises(ClientError, match="the code of edited"):
        route.client.try_task(spec | {"transform": stored["transform"]})
    info = node.app.core.scheduler.node_info
    asyncio.run(wait_until(lambda: stored["transform"][0]["digest"] not in repr(info)))
    route.client.start_run(route.name)
    asyncio.run(wait_until(lambda: "has other code" in str(route.client.get_task(route.name).reason)))
    assert route.read_copy() == [(1, "one"), (2, "one"), (3, "one")]
    with pytest.raises(ClientError, match="would start over"):
        route.client.apply(spec)
    route.client.apply(spec, reload=True)
    route.client.wait(route.name, timeout=HANG_TIMEOUT)
    assert route.read_copy() == [(1, "two"), (2, "two"), (3, "two"), (4, "two")]
