"""Nothing is destroyed unasked: what asks, what does not, and that every route and command says which it is."""

import inspect
import pkgutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from deltalake import write_deltalake

from collect_node import Client, CopyFailed, ProblemError, RunFailed, Unconfirmed, copy
from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node.plugin import Plugin
from collect_node.schema.losses import describe_losses
from collect_node.schema.sites import Site, SiteTask
from collect_node.site_status import list_backlog_losses
from node.commands.cli.app import run_command
from node.commands.cli.commands import COMMANDS, EFFECTS
from node.execution.jobs.trial import Sample
from node.services.tasks.storage.store import TaskStore
from node.spec.effective import drop_operational_options
from node.spec.toml import format_task_file
from plugins.catalog.registry import Registry
from state.commands import Pause
from tests.node.running import RunningNode, module_node
from tests.plugins.databases import ScratchDatabase
from tests.plugins.lakes.formats import FORMATS
from tui.actions import send_command
from tui.model.snapshot import Snapshot
from tui.model.ui import ControlCommand

__all__ = ["module_node"]

pytestmark = [pytest.mark.slow, pytest.mark.core]
INCREMENTAL: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "id"}}
EDIT: dict[str, Any] = {"transform": [{"plugin": "fields", "set": {"note": "edited"}}]}
MASK: dict[str, Any] = {"transform": [{"plugin": "fields", "mask": {"v": "redact"}}]}


class Shop:
    """A source with the rows 1 to 3 in two tables, and tasks that copy it into another database."""

    def __init__(self, node: RunningNode, name: str) -> None:
        self.client = Client(node.url)
        self.name = name
        self._root = node.root
        for table in ("a", "b"):
            self.change(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, v TEXT)")
            self.change(f"INSERT INTO {table} VALUES (1, 'old'), (2, 'old'), (3, 'old')")

    def change(self, statement: str) -> None:
        with closing(sqlite3.connect(self._root / f"{self.name}.db")) as db, db:
            db.execute(statement)

    def change_copy(self, statement: str) -> None:
        with closing(sqlite3.connect(self._root / f"{self.name}-copy.db")) as db, db:
            db.execute(statement)

    def read_copy(self) -> list[tuple[int, str]]:
        with closing(sqlite3.connect(self._root / f"{self.name}-copy.db")) as db:
            return db.execute("SELECT id, v FROM a ORDER BY id").fetchall()

    def build_spec(self, *, several: bool = False, **sink: Any) -> dict[str, Any]:
        tables = {"schema": "main"} if several else {"table": "a"}
        return {
            "name": self.name,
            "source": {"plugin": "sql", "path": f"{self.name}.db", **tables},
            "sink": {"plugin": "sql", "path": f"{self.name}-copy.db", "table": "{stream}", **sink},
        }

    def copy_and_purge(self, spec: dict[str, Any]) -> None:
        """Run the task. Then the source loses row 1, and changes row 2 without moving the cursor."""
        self.client.run(spec)
        self.change("DELETE FROM a WHERE id = 1")
        self.change("UPDATE a SET v = 'new' WHERE id = 2")


@pytest.fixture
def shop(node: RunningNode, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Shop:
    monkeypatch.setenv("COLLECT_URL", node.url)
    return Shop(node, "".join(letter for letter in request.node.name.lower() if letter.isalnum())[-50:])


def test_every_route_that_changes_something_declares_whether_it_destroys(shop: Shop) -> None:
    for path, operations in shop.client.get_openapi()["paths"].items():
        for method, operation in operations.items():
            if method != "get":
                assert "x-destroys" in operation, f"give {method} {path} the keyword destroys"
                has_yes = any(parameter["name"] == "yes" for parameter in operation["parameters"])
                assert has_yes or not operation["x-destroys"], f"{method} {path} needs an argument `Confirmed`"


def test_every_command_declares_its_effect() -> None:
    assert sorted(name for names in EFFECTS.values() for name in names) == sorted(COMMANDS)
    for name in EFFECTS["destroys"]:
        parameters = inspect.signature(pkgutil.resolve_name(f"node.commands.cli.{COMMANDS[name]}")).parameters
        assert {"yes", "selection"} & parameters.keys(), f"`collect {name}` needs --yes"


def list_plugins() -> Iterator[type[Plugin]]:
    for group in ("collect_node.sources", "collect_node.sinks", "collect_node.transforms"):
        points = [point for point in entry_points(group=group) if point.module.startswith("plugins.")]
        assert points
        yield from (point.load() for point in points)


def test_every_option_declares_its_kind() -> None:
    wrong = {}
    for plugin in list_plugins():
        names = {field.encode_name for field in msgspec.structs.fields(plugin.Options)}
        undeclared = names - (plugin.operational_options ^ plugin.defining_options)
        secrets = plugin.defining_options & {"password", "timeout", "tls", "auth", "headers", "batch_size"}
        if undeclared or secrets:
            wrong[plugin.__name__] = undeclared | secrets
    assert not wrong, "name each in either operational_options or defining_options"


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ({"url": "postgresql://a@h/d"}, {"url": "postgresql://b@h/d?sslmode=require", "tls": "on"}, True),
        ({"url": "postgresql://a@h/d"}, {"url": "postgresql://a@h/e"}, False),
        ({"url": "postgresql://a@h"}, {"url": "postgresql://b@h"}, False),
        ({"url": "mysql://a@h/d?socket=/x"}, {"url": "mysql://a@h/d?socket=/y"}, False),
        ({"path": "s3://b/x"}, {"path": "s3://b/x", "s3": {"access_key": "K", "region": "eu"}}, True),
        ({"path": "s3://b/x"}, {"path": "s3://b/x", "s3": {"endpoint": "http://other"}}, False),
    ],
)
def test_only_the_place_of_the_data_identifies_a_sink(
    before: dict[str, Any], after: dict[str, Any], *, is_same: bool
) -> None:
    plugin = Registry.from_entry_points().get_sink("sql" if "url" in before else "parquet")
    assert (drop_operational_options(plugin, before) == drop_operational_options(plugin, after)) is is_same


@pytest.mark.parametrize("more", [INCREMENTAL, {}], ids=["incremental", "upsert"])
def test_no_route_drops_kept_rows_unasked(shop: Shop, more: dict[str, Any]) -> None:
    client = shop.client
    spec = shop.build_spec(mode="upsert", key=["id"]) | more
    shop.copy_and_purge(spec)
    task = client.get_task(shop.name)
    attempts: list[Callable[[], object]] = [
        lambda: client.start_run(shop.name, full_refresh=True),
        lambda: client.control_tasks("run", {"full_refresh": True}, name=shop.name),
        lambda: client.replace_task(shop.name, spec | MASK),
        lambda: client.apply(spec | MASK),
    ]
    if more:
        attempts += [lambda: client.reset_state(shop.name), lambda: client.submit(spec, force=True)]
    for attempt in attempts:
        with pytest.raises(Unconfirmed, match=r"would start over.*-copy\.db: an unknown number of rows.*--reload"):
            attempt()
    assert client.get_task(shop.name).revision == task.revision
    client.run(spec | {"sink": {**spec["sink"], "timeout": 1200}})
    assert [row[0] for row in shop.read_copy()] == [1, 2, 3]
    client.run(shop.name, full_refresh=True, yes=True)
    if more:
        assert shop.read_copy() == [(2, "new"), (3, "old")]


def test_a_deleted_task_that_is_submitted_again_asks_before_it_replaces_its_rows(shop: Shop) -> None:
    spec = shop.build_spec() | INCREMENTAL
    shop.copy_and_purge(spec)
    shop.client.delete_task(shop.name)
    with pytest.raises(Unconfirmed) as refusal:
        shop.client.submit(spec)
    assert shop.client.plan_task(spec)[0].losses == refusal.value.losses
    shop.client.wait(shop.client.submit(spec, yes=True))
    assert shop.read_copy() == [(2, "new"), (3, "old")]


@pytest.mark.parametrize("several", [False, True])
@pytest.mark.parametrize("edit", [{}, EDIT], ids=["run", "edit"])
def test_a_reload_updates_by_key_and_keeps_other_rows(shop: Shop, edit: dict[str, Any], *, several: bool) -> None:
    spec = shop.build_spec(several=several) | INCREMENTAL
    shop.copy_and_purge(spec)
    if edit:
        shop.client.apply(spec | edit, reload=True)
    shop.client.run(shop.name, reload=not edit)
    assert shop.read_copy() == [(1, "old"), (2, "new"), (3, "old")]
    shop.change("UPDATE a SET v = 'unseen' WHERE id = 2")
    shop.client.run(shop.name)
    assert (2, "new") in shop.read_copy(), "the run after the reload continues from the cursor"


def test_a_reload_is_refused_if_one_table_would_start_over(shop: Shop) -> None:
    spec = shop.build_spec(several=True) | INCREMENTAL
    shop.copy_and_purge(spec)
    edited = spec | {"streams": {"a": EDIT}}
    with pytest.raises(ProblemError, match="cannot be reloaded by key"):
        shop.client.plan_edit(shop.name, edited, reload=True)
    with pytest.raises(ProblemError, match="cannot be reloaded by key"):
        shop.client.replace_task(shop.name, edited, reload=True, yes=True)
    plan = shop.client.plan_edit(shop.name, spec | EDIT, reload=True)
    assert (plan.losses, plan.starts_over) == ([], False)


def test_appended_rows_are_counted_and_cannot_be_reloaded(shop: Shop) -> None:
    shop.copy_and_purge(shop.build_spec(mode="append") | INCREMENTAL)
    with pytest.raises(Unconfirmed) as refusal:
        shop.client.reset_state(shop.name)
    assert [(loss.rows, loss.alternative) for loss in refusal.value.losses] == [(3, None)]
    with pytest.raises(ProblemError, match="stored twice"):
        shop.client.run(shop.name, reload=True)


def test_only_the_edited_table_is_named_and_a_removed_one_asks_nothing(shop: Shop) -> None:
    spec = shop.build_spec(several=True) | INCREMENTAL
    shop.copy_and_purge(spec)
    edited = spec | {"streams": {"b": EDIT}}
    assert [loss.tables for loss in shop.client.plan_edit(shop.name, edited).losses] == [("b",)]
    shop.client.run(edited, yes=True)
    shop.client.run(spec | {"source": {**spec["source"], "exclude": ["b"]}})
    assert [row[0] for row in shop.read_copy()] == [1, 2, 3]


def test_a_table_is_listed_and_added_without_a_question_unless_it_has_a_copy(shop: Shop) -> None:
    spec = shop.build_spec(several=True) | INCREMENTAL
    without_b = spec | {"streams": {"b": {"skip": True}}}
    shop.client.run(without_b)
    listed = shop.client.request("POST", "/v1/tasks/try", Sample, json=without_b, query={"tables": True}).tables
    assert [(table.name, table.selected, table.task_cursor) for table in listed] == [
        ("a", True, "id"),
        ("b", False, "id"),
    ]
    plan = shop.client.plan_edit(shop.name, spec | {"streams": {"b": EDIT}})
    assert (plan.losses, plan.starts_over) == ([], False)
    assert "the task also collects b" in plan.effects
    shop.client.run(spec)
    shop.client.run(without_b)
    plan = shop.client.plan_edit(shop.name, spec | {"streams": {"b": EDIT}})
    assert [loss.tables for loss in plan.losses] == [("b",)]


@pytest.mark.parametrize("sink", [{}, {"mode": "upsert", "key": ["id"], "on_delete": "delete"}], ids=["full", "mirror"])
def test_a_copy_that_equals_its_source_asks_nothing(shop: Shop, sink: dict[str, Any]) -> None:
    spec = shop.build_spec(**sink)
    shop.copy_and_purge(spec)
    shop.client.run(shop.name, full_refresh=True)
    shop.client.run(spec | EDIT)
    assert shop.read_copy() == [(2, "new"), (3, "old")]


@pytest.mark.parametrize(
    ("sink", "source"),
    [
        ({"table": "a"}, {"table": "b"}),
        ({"table": "a"}, {"table": None, "query": "SELECT * FROM b"}),
        ({}, {"path": "other"}),
        ({"several": True}, {"path": "other"}),
        ({"mode": "upsert", "key": ["id"], "on_delete": "delete"}, {"path": "other"}),
    ],
    ids=["table", "query", "file", "schema", "mirror"],
)
def test_another_source_replaces_no_copy_unasked(
    shop: Shop, node: RunningNode, sink: dict[str, Any], source: dict[str, Any]
) -> None:
    client = shop.client
    spec = shop.build_spec(**sink)
    client.run(spec)
    shop.change("DELETE FROM b WHERE id > 1")
    if "path" in source:
        Shop(node, f"other{shop.name}").change("DELETE FROM a WHERE id > 1")
        source = {"path": f"other{shop.name}.db"}
    moved = spec | {"source": {name: value for name, value in (spec["source"] | source).items() if value}}
    with pytest.raises(Unconfirmed, match=rf"would read another source than .*{shop.name}\.db"):
        client.apply(moved)
    if "path" in source:
        with pytest.raises(Unconfirmed, match="another source"):
            client.apply(moved, reload=True)
    assert client.plan_edit(shop.name, moved | {"sink": spec["sink"] | {"path": "new.db"}}).losses == []
    client.delete_task(shop.name)
    with pytest.raises(Unconfirmed, match="another source"):
        client.submit(moved)
    assert len(shop.read_copy()) == 3
    client.wait(client.submit(moved, yes=True))
    assert shop.read_copy() == [(1, "old")]


@pytest.mark.parametrize(
    ("sink", "more", "question", "ids"),
    [
        ({"key": ["id"]}, INCREMENTAL, "", [0, 1, 2, 3]),
        ({"several": True}, INCREMENTAL, "with the same key", [0, 1, 2, 3]),
        ({"mode": "append"}, {}, "", [0, 1, 2, 3]),
        ({"mode": "append", "several": True}, INCREMENTAL, "twice", [0, 1, 2, 3]),
        ({"mode": "replace"}, {}, "", [0]),
    ],
    ids=["upsert", "implied", "append", "cursor", "replace"],
)
def test_another_source_is_written_in_the_same_mode(
    shop: Shop, node: RunningNode, sink: dict[str, Any], more: dict[str, Any], question: str, ids: list[int]
) -> None:
    spec = shop.build_spec(**sink) | more
    shop.client.run(spec)
    other = Shop(node, f"other{shop.name}")
    other.change("DELETE FROM a")
    other.change("INSERT INTO a VALUES (0, 'other')")
    moved = spec | {"source": spec["source"] | {"path": f"{other.name}.db"}}
    plan = shop.client.plan_edit(shop.name, moved)
    assert [question in loss.effect for loss in plan.losses] == [True] * bool(question)
    assert plan.starts_over is (ids == [0])
    shop.client.run(moved, yes=bool(question))
    assert [row[0] for row in shop.read_copy()] == ids


def test_a_stated_upsert_keeps_its_rows_through_an_edit_and_a_deletion(shop: Shop) -> None:
    spec = shop.build_spec(key=["id"]) | INCREMENTAL
    shop.copy_and_purge(spec)
    shop.client.run(spec | EDIT)
    shop.client.delete_task(shop.name)
    shop.change("INSERT INTO a VALUES (0, 'late')")
    shop.client.run(spec)
    assert shop.read_copy() == [(0, "late"), (1, "old"), (2, "new"), (3, "old")]


@pytest.mark.parametrize(("sink", "more"), [({}, {}), ({"key": ["id"]}, INCREMENTAL)], ids=["full", "upsert"])
def test_another_filter_deletes_no_rows_unasked(shop: Shop, sink: dict[str, Any], more: dict[str, Any]) -> None:
    spec = shop.build_spec(**sink) | more
    shop.client.run(spec)
    with pytest.raises(Unconfirmed, match="another filter"):
        shop.client.apply(spec | {"transform": [{"plugin": "fields", "where": "id = 1"}]})


def test_a_command_does_not_replace_the_table_of_a_task(
    shop: Shop, node: RunningNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.client.run(shop.build_spec())
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with pytest.raises(CopyFailed, match="replaces or mirrors"):
        copy([{"id": 9}], node.root / f"{shop.name}-copy.db", sink_table="a", write_mode="replace", yes=True)
    assert len(shop.read_copy()) == 3


def test_a_connection_that_leads_elsewhere_replaces_no_copy_unasked(shop: Shop, node: RunningNode) -> None:
    client = shop.client
    other = Shop(node, f"other{shop.name}")
    other.change("DELETE FROM a WHERE id > 1")
    client.add_connection("origin", f"sqlite:{shop.name}.db")
    client.submit(shop.build_spec() | {"source": {"connection": "origin", "table": "a"}, "schedule": "0 0 1 1 *"})
    for name in (other.name, shop.name):  # nothing is copied yet
        client.add_connection("origin", f"sqlite:{name}.db")
    client.run(shop.name)
    client.add_connection("origin", f"sqlite:{shop.name}.db")
    with pytest.raises(Unconfirmed, match=f"another database.*: {shop.name}"):
        client.add_connection("origin", f"sqlite:{other.name}.db")
    command = ["connections", "add", "origin", f"sqlite:{other.name}.db"]
    for more, code, rows in (([], 2, 3), (["--yes"], 0, 1)):
        assert run_command([*command, *more]) == code
        client.run(shop.name)
        assert len(shop.read_copy()) == rows


def test_a_superseded_task_is_neither_compared_nor_repaired(shop: Shop, node: RunningNode) -> None:
    shop.client.run(shop.build_spec())
    task = shop.client.get_task(shop.name)
    shop.change_copy("UPDATE a SET v = 'by the winner'")

    async def supersede() -> None:
        store = TaskStore(node.app.host)
        task_id = store.open_task(task.id).id
        await store.write_facts(task_id.slot, store.build_facts(task_id, [Pause(superseded_by="us-001-a")], "key"))

    node.run(supersede())
    for repair in (False, True):
        result = shop.client.diff(task.id, repair=repair, yes=True)
        assert "us-001-a has taken the name" in str(result), result
    assert {text for _, text in shop.read_copy()} == {"by the winner"}


def test_a_change_of_the_source_that_replaces_no_other_rows_asks_nothing(shop: Shop) -> None:
    spec = shop.build_spec()
    with pytest.raises(RunFailed):
        shop.client.run(spec | {"source": spec["source"] | {"table": "misspelt", "stream": "a"}})
    for source in ({}, {"timeout": 1200}, {"path": f"./{shop.name}.db", "schema": "main"}, {"table": "b"}):
        shop.client.run(spec | {"source": spec["source"] | source})
    assert len(shop.read_copy()) == 3
    shop.client.run(shop.build_spec(several=True))


@pytest.mark.parametrize("several", [False, True])
def test_rows_that_others_added_to_a_full_copy_are_not_dropped_unasked(shop: Shop, *, several: bool) -> None:
    client = shop.client
    spec = shop.build_spec(several=several)
    client.run(spec)
    shop.change_copy("INSERT INTO a VALUES (9, 'mine')")
    attempts: list[Callable[[], object]] = [
        lambda: client.start_run(shop.name, full_refresh=True),
        lambda: client.control_tasks("run", {"full_refresh": True}, name=shop.name),
        lambda: client.apply(spec | EDIT),
        lambda: client.diff(shop.name, repair=True),
    ]
    for attempt in attempts:
        with pytest.raises(Unconfirmed, match="somebody else"):
            attempt()
    (loss,) = client.plan_edit(shop.name, spec | EDIT).losses
    assert loss.tables == (("a",) if several else (f"{shop.name}-copy.db",))
    assert shop.read_copy()[-1] == (9, "mine")
    client.run(shop.name, full_refresh=True, yes=True)
    assert [row[0] for row in shop.read_copy()] == [1, 2, 3]


def test_rows_that_others_added_to_a_lake_mirror_are_not_dropped_unasked(
    node: RunningNode, postgresql_logical: str
) -> None:
    source = ScratchDatabase(postgresql_logical)
    for table in ("a", "b"):
        source.run(f"CREATE TABLE {table} (id bigint PRIMARY KEY)", f"INSERT INTO {table} VALUES (1)")
    client = Client(node.url)
    client.add_connection("mirrored", source.url)
    spec = {
        "name": "lake-mirror",
        "mode": "incremental",
        "source": {"plugin": "postgresql-changes", "connection": "mirrored", "idle_timeout": 0.1},
        "sink": {"plugin": "delta", "path": "lake-mirror/{stream}"},
    }
    client.run(spec)
    assert client.plan_edit("lake-mirror", spec | EDIT).losses == []
    write_deltalake(node.root / "lake-mirror/a", pa.table({"id": [9]}), mode="append")
    assert [loss.tables for loss in client.plan_edit("lake-mirror", spec | EDIT).losses] == [("a",)]
    with pytest.raises(Unconfirmed, match="somebody else"):
        client.start_run("lake-mirror", full_refresh=True)
    client.run("lake-mirror", full_refresh=True, yes=True)
    assert FORMATS["delta"].read(node.root, "lake-mirror/a").to_pylist() == [{"id": 1}]
    assert client.plan_edit("lake-mirror", spec | EDIT).losses == []


def test_a_row_that_was_added_to_a_large_copy_is_noticed(shop: Shop) -> None:
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n LIMIT {MAX_VERIFIED_ROWS})"
    shop.change(f"INSERT INTO a {numbers} SELECT i, '' FROM n")
    shop.client.run(shop.build_spec())
    assert shop.client.plan_edit(shop.name, shop.build_spec() | EDIT).losses == []
    shop.change_copy("INSERT INTO a VALUES (9, 'mine')")
    with pytest.raises(Unconfirmed, match="somebody else"):
        shop.client.start_run(shop.name, full_refresh=True)
    with pytest.raises(Unconfirmed, match="somebody else"):
        shop.client.diff(shop.name, repair=True)


def test_a_repair_follows_the_deletes_of_the_source_unasked(shop: Shop) -> None:
    shop.copy_and_purge(shop.build_spec())
    assert shop.client.diff(shop.name, repair=True).state == "repaired"
    shop.client.run(shop.name, full_refresh=True)
    assert shop.read_copy() == [(2, "new"), (3, "old")]


def test_taking_over_the_sink_of_another_mesh_asks(shop: Shop, node: RunningNode, tmp_path: Path) -> None:
    spec = shop.build_spec()
    shop.client.run(spec)
    with closing(RunningNode(tmp_path, "other")) as other:
        for file in node.root.glob(f"{shop.name}*"):
            (other.root / file.name).write_bytes(file.read_bytes())
        client = Client(other.url)
        with pytest.raises(RunFailed, match="another task"):
            client.run(spec)
        for arguments in ({"full_refresh": True}, {"accept_sink": True}):
            with pytest.raises(Unconfirmed, match="rows that others wrote"):
                client.control_task(shop.name, "run", arguments)


def test_a_terminal_asks_and_a_script_needs_yes(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = shop.build_spec() | INCREMENTAL
    shop.copy_and_purge(spec)
    (file := tmp_path / "task.toml").write_text(format_task_file(spec | EDIT))
    refresh = ["run", shop.name, "--full-refresh", "--wait"]
    for command in (refresh, ["task", "apply", str(file)], ["state", "reset", shop.name]):
        assert run_command(command) == 2
        errors = capsys.readouterr().err
        assert "would start over" in errors
        assert "add --yes" in errors
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    for answer, code, ids in (("n", 1, [1, 2, 3]), ("y", 0, [2, 3])):
        monkeypatch.setattr("builtins.input", lambda _, answer=answer: answer)
        assert run_command(refresh) == code
        assert [row[0] for row in shop.read_copy()] == ids


async def test_dead_letters_are_not_deleted_unasked(shop: Shop, node: RunningNode) -> None:
    (node.root / "broken.jsonl").write_text('{"id": 1}\nnot json\n')
    spec = shop.build_spec() | {"source": {"plugin": "jsonl", "path": "broken.jsonl", "stream": "a"}}
    assert shop.client.run(spec, check=False).dead_letters == 1
    for attempt in (
        lambda: shop.client.discard_dead_letters(shop.name),
        lambda: shop.client.control_tasks("delete", name=shop.name),
        lambda: shop.client.erase_records("id", ["1"], task=shop.name),
    ):
        with pytest.raises(Unconfirmed, match="dead letters"):
            attempt()
    async with Client(node.url) as client:
        _, waiting = await send_command(client, ControlCommand("delete", (shop.name,)), Snapshot())
        assert waiting is not None
        assert "never be delivered (1 row)" in waiting.losses
        assert await send_command(client, waiting, Snapshot()) == (f"{shop.name}: deleted", None)


def test_a_site_counts_if_it_has_a_backlog_or_is_out_of_reach() -> None:
    def describe(backlog: int, **fields: Any) -> str:
        tasks = [SiteTask(site="s", task=name, name=name, backlog_records=backlog) for name in ("t", "other")]
        return describe_losses(list_backlog_losses([Site(name="s", tasks=tasks, **fields)], {"t"}))

    assert describe(0, state="online", last_seen="now") == describe(0, state="invited") == ""
    assert "(50 rows)" in describe(50, state="online", last_seen="now")
    assert "(an unknown number of rows)" in describe(0, state="offline", last_seen="then")
    assert "other" not in describe(50, state="online", last_seen="now")
