"""Plants markers as a masked key, a dropped cursor and a credential, and searches sinks, logs and the API for them."""

import json
import urllib.request
from pathlib import Path
from typing import Any

import pymongo
import pytest
import structlog.testing

from node.commands.terminal.failures import FAILED
from tests.node.commands.copy.conftest import read_result
from tests.node.running import RunningNode
from tests.support.masked_sources import Origin, for_kinds, node, origin, query_sqlite, store_key
from tests.support.planted_values import CURSOR, HIDE, INCREMENTAL, MARKERS, add_member, create_members, list_leaks

pytestmark = pytest.mark.costly

__all__ = ["node", "origin"]

TASK_ROUTES = ("", "/runs", "/shards", "/coverage", "/log", "/errors", "/dead-letters", "/why", "/report", "/streams")
MESH_ROUTES = ("tasks", "streams", "failures", "alerts", "audit", "overview", "secrets")


def check_answers(mesh: RunningNode, origin: Origin) -> None:
    for route in (*MESH_ROUTES, *(f"tasks/{origin.name}{route}" for route in TASK_ROUTES)):
        with urllib.request.urlopen(urllib.request.Request(f"{mesh.url}/v1/{route}", headers=mesh.headers)) as answer:
            assert not MARKERS.search(answer.read().decode()), route


@pytest.mark.parametrize(
    ("plugin", "more"),
    [("sql", {}), ("sql", INCREMENTAL), ("jsonl", INCREMENTAL), ("delta", INCREMENTAL), ("iceberg", INCREMENTAL)],
)
def test_a_table_leaves_no_marker(mesh: RunningNode, origin: Origin, plugin: str, more: dict[str, Any]) -> None:
    source = origin.folder / "source.db"
    create_members(source, "members")
    origin.options = {"plugin": "sql", "path": origin.options["path"], "table": "members"}
    place = {"path": f"{origin.name}/out/copy.db", "table": "t"} if plugin == "sql" else {"path": f"{origin.name}/out"}
    origin.write_task({"plugin": plugin, **place}, transform=[HIDE], **more)
    output = origin.run()
    add_member(source, "members", 2)
    assert not MARKERS.search(output + origin.run())
    assert json.loads(origin.collect("show NAME -o json"))["run"]["records"]["written"] == (1 if more else 2)
    assert list_leaks(origin.folder / "out") == []
    check_answers(mesh, origin)


def test_a_field_that_a_schema_does_not_list_leaves_no_marker(mesh: RunningNode, origin: Origin) -> None:
    create_members(origin.folder / "source.db", "members")
    origin.options = {"plugin": "sql", "path": origin.options["path"], "table": "members"}
    discard = {"plugin": "schema", "new_fields": "discard", "fields": ["id"]}
    origin.write_task({"plugin": "jsonl", "path": f"{origin.name}/out"}, transform=[discard], **INCREMENTAL)
    assert not MARKERS.search(origin.run())
    assert list_leaks(origin.folder / "out") == []
    check_answers(mesh, origin)


@pytest.mark.parametrize("more", [{}, INCREMENTAL], ids=["full", "incremental"])
def test_many_tables_leave_no_marker(mesh: RunningNode, origin: Origin, more: dict[str, Any]) -> None:
    for number in range(5):
        create_members(origin.folder / "source.db", f"members{number}")
    origin.write_task(transform=[HIDE], **more)
    origin.run()
    assert origin.select("email", "members4") == [("***",)]
    assert list_leaks(origin.folder) == [origin.folder / "source.db"]
    check_answers(mesh, origin)


@pytest.mark.slow
@pytest.mark.core
def test_a_sink_that_stores_the_ends_of_batches_gets_no_marker(origin: Origin, mongodb: str) -> None:
    create_members(origin.folder / "source.db", "members")
    add_member(origin.folder / "source.db", "members", 2)
    origin.options = {"plugin": "sql", "path": origin.options["path"], "table": "members"}
    host, _, query = mongodb.partition("?")
    url = f"{'/'.join(host.split('/')[:3])}/{origin.name}?{query}"
    sink = {"plugin": "mongodb", "url": url, "collection": "members", "mode": "upsert", "key": ["id"]}
    origin.write_task(sink, transform=[HIDE], limits={"batch_records": 1}, **INCREMENTAL)
    origin.run()
    with pymongo.MongoClient[Any](mongodb) as client:
        assert client[origin.name].members.count_documents({}) == 2
        writes = str([*client.local["oplog.rs"].find()])
    assert origin.name in writes
    assert not MARKERS.search(writes)


@for_kinds("http")
def test_a_failed_request_leaves_no_marker(mesh: RunningNode, origin: Origin, tmp_path: Path) -> None:
    rows = [{"id": 1, "email": "planted-1", "serial": CURSOR}]
    page = {"data": rows, "next": origin.options["url"].replace("people", "planted-1")}
    (origin.folder / "people.json").write_text(json.dumps(page))
    store_key("planted-credential")
    origin.options |= {"records": "data", "next": "next", "headers": {"X-Key": {"secret": "HASH_KEY"}}}
    origin.write_task(transform=[HIDE], **INCREMENTAL)
    with structlog.testing.capture_logs() as log:
        assert "404" in origin.run(fails=True)
    assert log
    assert not MARKERS.search(str(log))
    check_answers(mesh, origin)
    (origin.folder / "planted-1.json").write_text(json.dumps({"data": [rows[0] | {"id": 2}]}))
    origin.collect("task retry NAME --wait")
    assert origin.select("id") == [(1,), (2,)]
    assert {file.suffix for file in list_leaks(origin.folder)} == {".json"}
    (tmp_path / "state.json").write_text(origin.collect("state get NAME"))
    assert "give its real value" in origin.collect("state set NAME --file state.json --yes", FAILED)
    assert not MARKERS.search(origin.collect("state set NAME text --yes", FAILED))


@pytest.mark.slow
def test_a_copy_leaves_no_marker_and_outlasts_its_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_members(tmp_path / "source.db", "members")
    source = {"plugin": "sql", "path": "source.db", "table": "members"}
    sink = {"plugin": "sql", "path": "out/copy.db", "table": "members", "mode": "upsert", "key": ["id"]}
    Path("task.json").write_text(json.dumps({"source": source, "sink": sink, "transform": [HIDE], **INCREMENTAL}))
    for number, state in enumerate(("first", "first", "second"), start=2):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / state))
        add_member(tmp_path / "source.db", "members", number)
        assert not MARKERS.search(str(read_result("task.json", "--yes", "--accept-new")))
        assert query_sqlite(tmp_path / "out/copy.db", "SELECT count(*) FROM members") == [(number,)]
        assert list_leaks(tmp_path / "out") == []
