"""The source `python` on a real node. SQLite, JSON and pyarrow read what it has stored."""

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

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from collect_node import Client, ClientError
from collect_node.schema.results import RunResult
from node.spec.check import SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry
from tests.node.running import RunningNode, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, wait_until

CODE = """\
def broken(config):
    yield {"id": 1}
    yield json.loads(config["token"]) if config["parse"] else int(config["token"])

import asyncio, collections, datetime, decimal, itertools, json, pathlib, sqlite3, sys, threading

def count_calls(config):
    with open(config["log"], "a") as log:
        log.write(".")
        return log.tell()

def plain():
    db = sqlite3.connect(":memory:")
    db.row_factory = sqlite3.Row
    row = {"id": 0}
    yield row
    row["id"] = 1
    yield [row, collections.namedtuple("Row", "id")(2)]
    yield db.execute("SELECT 3 AS id UNION SELECT 4")
    db.close()

def listed(**arguments):
    return [{"id": id} for id in range(5)]

async def awaited():
    return listed()

def flaky(config, state):
    calls = count_calls(config)
    for id in range(state.get("next", 0), 5):
        yield {"id": id, "call": calls}
        if id == 3 and calls == 1:
            raise OSError("no answer")
        state["next"] = id + 1
        yield state

async def flaky_async(state, config):
    for item in flaky(config, state):
        yield item

def hanging(config, state):
    try:
        yield from flaky(config, state)
    except OSError:
        threading.Event().wait()

async def hanging_async(config, state):
    try:
        for item in flaky(config, state):
            yield item
    except OSError:
        await asyncio.Event().wait()

def large(config):
    calls = count_calls(config)
    for id in range(20):
        yield {"id": id, "call": calls * config["varies"], "text": "x" * 2**20}
    assert calls > 1

def devices():
    yield from ({"id": name} for name in ("flaky", "hanging", "hanging_async", "large"))

def device(config, state):
    return large(config) if config["kind"] == "large" else globals()[config["kind"]](config, state)

def endless(config):
    try:
        yield from ({"id": id, "day": datetime.date.min} for id in itertools.count())
    finally:
        count_calls(config)

def typed():
    yield {"day": datetime.date(2024, 1, 31), "price": decimal.Decimal("1.50"), "raw": b"a", "ratio": float("inf")}

def frames():
    import pyarrow as pa
    for id in range(2):
        yield pa.table({"id": pa.array([id], pa.int16()), "tags": [["a"]]})

def bad_row():
    yield [{"id": 1}, 2]

def bad_state(state):
    state["seen"] = {7: True}
    yield state

def large_state(state):
    state["seen"] = "x" * 70_000
    yield state

def bad_parameter(settings):
    yield {}

def rounding():
    decimal.getcontext().prec = 2
    yield {"id": str(decimal.Decimal(1000) / 8)}

def dividing():
    yield {"id": str(decimal.Decimal(1000) / 8)}

def no_rows():
    pass

async def exits():
    yield sys.exit(3)
"""
EDITED = "def read(state):\n    state['id'] = state.get('id', 0) + 1\n    yield {'id': state['id'], 'code': 'old'}\n"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("node")
    (root / "code.py").write_text(CODE)
    (root / "edited.py").write_text(EDITED)
    functions = ["edited.py:read", *(f"code.py:{text.partition('(')[0]}" for text in CODE.split("def ")[1:])]
    with closing(RunningNode(root, settings={"exec.functions": ",".join(functions)})) as node:
        node.run(wait_until_ready(node.app))
        yield node


class Route:
    """A task with a name and files of its own."""

    def __init__(self, node: RunningNode) -> None:
        self.client = Client(node.url)
        self.name = f"t{uuid.uuid4().hex[:8]}"
        self.path = node.root / self.name
        self.config: dict[str, Any] = {"log": f"{self.path}.log"}
        self.source: dict[str, Any] = {"plugin": "python", "config": self.config}

    def build_spec(self, function: str, **keys: Any) -> dict[str, Any]:
        return {
            "name": self.name,
            "source": self.source | {"function": function if ":" in function else f"code.py:{function}"},
            "sink": {"plugin": "sql", "path": f"{self.name}.db", "table": "a"},
            "limits": {"batch_records": 2},
            "retry": {"attempts": 2, "delay": "10ms"},
        } | keys

    def run(self, function: str, **keys: Any) -> RunResult:
        (task,) = self.client.submit(self.build_spec(function, **keys))
        return self.client.wait(task.id, check=False, timeout=HANG_TIMEOUT)

    def run_again(self) -> None:
        self.client.start_run(self.name)
        self.client.wait(self.name, timeout=HANG_TIMEOUT)

    def write_file(self, function: str, suffix: str) -> Path:
        assert not self.run(function, sink={"plugin": suffix, "path": f"{self.name}.{suffix}"}).error
        return self.path.with_suffix(f".{suffix}")

    def read_column(self, name: str) -> list[Any]:
        with closing(sqlite3.connect(f"{self.path}.db")) as db:
            return [value for (value,) in db.execute(f"SELECT {name} FROM a ORDER BY id")]


@pytest.fixture
def route(running: RunningNode) -> Route:
    return Route(running)


@pytest.mark.costly
@pytest.mark.parametrize("function", ["plain", "listed", "awaited"])
def test_each_form_of_rows_is_stored(route: Route, function: str) -> None:
    assert not route.run(function).error
    assert route.read_column("id") == [0, 1, 2, 3, 4]


@pytest.mark.costly
def test_a_function_does_not_inherit_the_thread_of_another(running: RunningNode) -> None:
    for function, quotient in (("rounding", "1.2E+2"), ("dividing", "125")):
        route = Route(running)
        assert not route.run(function).error
        assert route.read_column("id") == [quotient]


@pytest.mark.costly
@pytest.mark.parametrize("function", ["flaky", "flaky_async"])
def test_rows_are_committed_only_with_their_checkpoint(route: Route, function: str) -> None:
    assert not route.run(function).error
    assert route.read_column("call") == [1, 1, 1, 2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("function", ["hanging", "hanging_async"])
def test_a_function_that_hangs_is_called_again(route: Route, function: str) -> None:
    route.source["timeout"] = 1
    assert not route.run(function, retry={"attempts": 20, "delay": "10ms"}).error
    assert route.read_column("id") == [0, 1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "varies"), [("full", False), ("full", True), ("incremental", True)])
def test_many_rows_without_a_checkpoint_are_never_doubled_silently(route: Route, mode: str, *, varies: bool) -> None:
    route.config["varies"] = varies
    result = route.run("large", mode=mode)
    if mode == "incremental":
        assert "up to 16 rows would be stored twice" in str(result.error)
        route.client.start_run(route.name)
        assert "repeated-run" in str(route.client.wait(route.name, check=False, timeout=HANG_TIMEOUT).error)
        route.client.apply(route.build_spec("large", mode=mode, expect={"dismiss": "repeated-run"}))
        route.run_again()
        assert route.read_column("id") == sorted([*range(16), *range(20)])
        return
    if varies:
        assert "yield its state more often" in str(result.error)
        route.run_again()
    assert route.read_column("id") == [*range(20)]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["full", "incremental"])
def test_each_target_has_its_own_state_and_failure(route: Route, mode: str) -> None:
    route.config |= {"log": f"{route.path}-{{target.id}}.log", "kind": "{target.id}", "varies": mode == "full"}
    route.source["timeout"] = 5
    targets = {"source": {"plugin": "python", "function": "code.py:devices"}}
    assert route.run("device", mode=mode, targets=targets, retry={"attempts": 1}).state == "failed"
    route.run_again()
    counts = {"flaky": 5, "hanging": 5, "hanging_async": 5, "large": 20}
    rows = [f"{name}{number}" for name, count in counts.items() for number in range(count)]
    assert sorted(route.read_column("_target || id")) == sorted(rows)
    assert (1 in route.read_column("call")) == (mode == "incremental")


def test_a_preview_ends_an_endless_function(route: Route) -> None:
    assert route.client.try_task(route.build_spec("endless"))["records"][1] == {"id": "1", "day": '"0001-01-01"'}
    asyncio.run(wait_until(Path(route.config["log"]).exists))


@pytest.mark.costly
def test_values_keep_their_types(running: RunningNode) -> None:
    row = {"day": dt.date(2024, 1, 31), "price": Decimal("1.50"), "raw": b"a", "ratio": float("inf")}
    assert pq.read_table(Route(running).write_file("typed", "parquet")).to_pylist() == [row]
    row = {"day": "2024-01-31", "price": 1.5, "raw": "YQ==", "ratio": "inf"}
    assert json.loads(Route(running).write_file("typed", "jsonl").read_text()) == row
    table = pq.read_table(Route(running).write_file("frames", "parquet"))
    assert (table["id"].type, table.to_pydict()) == (pa.int16(), {"id": [0, 1], "tags": [["a"], ["a"]]})


@pytest.mark.costly
@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("bad_row", "row 2: it is of the class int"),
        ("bad_state", "state['seen'] is not JSON"),
        ("large_state", "larger than 64 KiB"),
        ("bad_parameter", "'settings'"),
        ("no_rows", "returns nothing"),
        ("exits", "exits raised SystemExit in "),
    ],
)
def test_a_mistake_is_explained(route: Route, function: str, message: str) -> None:
    assert message in str(route.run(function).error)


@pytest.mark.costly
@pytest.mark.parametrize("case", ["library", "secret", "mask"])
def test_an_exception_names_the_line_of_the_user_and_no_hidden_value(route: Route, case: str) -> None:
    route.client.store_secret("METERS", "hidden-value")
    route.config |= {"token": "hidden-value" if case == "mask" else {"secret": "METERS"}, "parse": case == "library"}
    error = str(route.run("broken", transform=[{"plugin": "fields", "drop": ["id"]}] * (case == "mask")).error)
    assert f"Error in {route.path.with_name('code.py')}, line 3" in error
    assert "hidden-value" not in error


@pytest.mark.costly
def test_an_applied_edit_keeps_the_state(route: Route, running: RunningNode) -> None:
    route.run("edited.py:read", mode="incremental")
    route.run_again()
    digest = route.client.get_task(route.name).spec["source"]["digest"]
    (draft := running.root / "edited.new").write_text(EDITED.replace("old", "new"))
    draft.replace(running.root / "edited.py")  # the node must never offer the digest of an empty file
    asyncio.run(wait_until(lambda: digest not in repr(running.app.core.scheduler.node_info)))
    route.client.start_run(route.name)
    asyncio.run(wait_until(lambda: "has other code" in str(route.client.get_task(route.name).reason)))
    route.client.apply(route.build_spec("edited.py:read", mode="incremental"))
    route.client.wait(route.name, timeout=HANG_TIMEOUT)
    assert route.read_column("id || code") == ["1old", "2old", "3new"]


def test_only_allowed_functions_run(route: Route) -> None:
    for send in (route.client.submit, route.client.try_task):
        with pytest.raises(ClientError, match="allows this function"):
            send(route.build_spec("os:getcwd"))
    route.client.store_secret("BOUND", "hidden-value", hosts=["example.org"])
    route.config |= {"host": "example.org", "token": {"secret": "BOUND"}}
    with pytest.raises(ClientError, match="may go only to"):
        route.client.submit(route.build_spec("plain"))


def test_an_isolated_tenant_gets_no_function() -> None:
    context = SpecContext(roots={}, folders={}, secrets=frozenset(), nodes=frozenset(), programs=frozenset({"a:b#1"}))
    task = {"source": {"plugin": "python", "function": "a:b", "digest": "1"}, "sink": {"plugin": "discard"}}
    with pytest.raises(InvalidSpec) as refused:
        SpecChecker(Registry.from_entry_points(), context, own="acme").check_file(task)
    assert "isolated tenant" in refused.value.items[0].message
