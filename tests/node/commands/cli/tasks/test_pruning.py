"""`collect task apply --project --prune` on a real node: what it deletes, and how a renamed task continues."""

import json
import shutil
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, Client, Unconfirmed
from node.commands.cli.tasks.renames import has_fixed_table
from node.services.tasks.queries.listing import TaskLists
from tests.node.running import RunningNode
from tests.plugins.databases import query_sqlite
from tests.plugins.sample_data import read_published_jsonl
from tests.support.command_line import YEARLY, Capture, make_spec, run_cli, show_task

pytestmark = pytest.mark.costly

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}}
SINKS_AND_TOKENS = [("sql", "tenant-token"), ("jsonl", "mesh-token")]
"""For tests with many cases, which would take too long with each token for each sink."""


@dataclass
class Project:
    """The folder `tasks`. The node is shared, so the names of the tasks and files begin with that of the project."""

    mesh: RunningNode
    root: Path
    capsys: Capture
    name: str

    def write(self, **tasks: dict[str, Any]) -> None:
        shutil.rmtree("tasks", ignore_errors=True)
        Path("tasks").mkdir()
        for name, keys in tasks.items():
            Path("tasks", f"{name}.json").write_text(json.dumps(make_spec(f"{self.name}-{name}") | YEARLY | keys))

    def apply(self, *flags: str, code: int = 0) -> str:
        return "".join(run_cli(self.capsys, "task", "apply", "tasks", *flags, code=code)).replace(f"{self.name}-", "")

    def prune(self, *flags: str, code: int = 0) -> str:
        return self.apply("--project", self.name, "--prune", *flags, code=code)

    def run(self, name: str, *flags: str) -> None:
        run_cli(self.capsys, "run", f"{self.name}-{name}", "--wait", *flags)

    def list_names(self) -> list[str]:
        with Client([self.mesh.url]) as client:
            return sorted(str(task.name).partition("-")[2] for task in client.list_tasks(name=f"{self.name}-*").items)

    def fill_source(self, *keys: int) -> None:
        for table in ("t", "u"):
            script = [f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY)", f"DELETE FROM {table}"]
            script += [f"INSERT INTO {table} VALUES ({key})" for key in keys]
            query_sqlite(self.root / f"{self.name}-in.db", "; ".join(script))

    def make_copy(self, sink: str, **selection: str) -> dict[str, Any]:
        place = {"path": f"{self.name}.db", "table": "{stream}"} if sink == "sql" else {"path": self.name + "/{stream}"}
        return {
            "source": {"plugin": "sql", "path": f"{self.name}-in.db", **selection},
            "sink": {"plugin": sink, **place},
        }

    def read_keys(self, sink: str, table: str = "t") -> list[int]:
        if sink == "jsonl":
            return sorted(row["id"] for row in read_published_jsonl(self.root / self.name / table))
        return sorted(key for (key,) in query_sqlite(self.root / f"{self.name}.db", f"SELECT id FROM {table}"))


@pytest.fixture
def project(mesh: RunningNode, task_folder: Path, capsys: Capture) -> Project:
    return Project(mesh, task_folder, capsys, f"p{uuid.uuid4().hex[:8]}")


@pytest.mark.parametrize("task_folder", ["mesh-token"], indirect=True)  # its files name two tenants
def test_only_tasks_of_the_project_and_tenant_are_deleted(project: Project) -> None:
    project.write(free={}, other={"project": "other"}, far={"project": project.name, "tenant": "sales"})
    project.apply()
    project.write(a={}, b={})
    project.prune()
    project.write(a={"priority": 7}, c={})

    plans = json.loads(project.prune("--check", "-o", "json", code=3))
    assert [(plan["name"], plan["action"]) for plan in plans] == [("a", "change"), ("c", "create"), ("b", "delete")]
    assert "b would be deleted" in project.prune(code=2)
    assert "--project" in project.apply("--prune", "--yes", code=2)
    assert project.list_names() == ["a", "b", "far", "free", "other"]

    project.prune("--yes")
    assert project.list_names() == ["a", "c", "far", "free", "other"]
    project.prune("--check")

    project.write(a={}, c={}, other={})
    assert "belongs to project other" in project.prune("--yes", code=2)
    project.write(a={}, c={}, other={"project": project.name})
    project.prune()


@pytest.mark.core
def test_a_second_deployment_deletes_only_the_task_without_a_file(project: Project) -> None:
    project.write(a={}, b={"tenant": "default"}, c={})
    project.prune("--yes")
    project.prune("--check")

    project.write(a={}, b={"tenant": "default"})
    assert "confirmed: c would be deleted" in project.prune("--yes")
    assert project.list_names() == ["a", "b"]


def test_the_task_of_a_project_is_not_overwritten_unasked(project: Project) -> None:
    project.write(a={})
    project.prune()

    project.write(a={"priority": 7})
    assert f"belongs to project {project.name}" in project.apply("--project", "other", "--yes", code=2)
    assert f"belongs to project {project.name}" in project.apply(code=2)
    with Client([project.mesh.url]) as client, pytest.raises(Unconfirmed, match="belongs to project"):
        client.apply("tasks/a.json")
    project.write(a={"priority": 7, "project": "other"})
    assert "apply tasks/a.json --yes" in project.apply("--project", "other", "--yes", code=1)
    assert show_task(project.capsys, f"{project.name}-a")["revision"] == 0

    project.write(a={"priority": 7})
    assert "confirmed: a belongs to project" in project.apply("--yes")
    project.prune("--check")


@pytest.mark.parametrize("cause", ["edit", "return"])
@pytest.mark.core("tenant-token*")
def test_a_deployment_confirms_no_loss_of_rows(project: Project, cause: str) -> None:
    task = project.make_copy("sql", table="t") | INCREMENTAL
    task["sink"]["mode"] = "append"
    project.fill_source(1)
    project.write(a=task, b={})
    project.prune()
    project.run("a")
    project.fill_source(2)
    if cause == "return":
        project.write(b={})
        project.prune("--yes")
    else:
        task["incremental"] = {"field": "id", "start": 0}

    project.write(a=task, c={})
    for flags in ([], ["--yes"], ["--plan", "--yes"]):
        assert "`collect task apply tasks/a.json --yes`" in project.prune(*flags, code=1)
    project.apply("--project", project.name, "--yes", code=1)
    assert project.list_names() == (["b"] if cause == "return" else ["a", "b"])
    assert project.read_keys("sql") == [1]

    printed = run_cli(project.capsys, "task", "apply", "tasks/a.json", "--yes")[1]
    assert f"confirmed: {project.name}-a would start over" in printed
    project.prune("--yes")
    project.run("a")
    assert project.read_keys("sql") == [2]


def test_a_deployment_deletes_no_dead_letters(project: Project) -> None:
    (project.root / f"{project.name}.jsonl").write_text('{"id": 1}\nbroken\n')
    project.write(a={"source": {"plugin": "jsonl", "path": f"{project.name}.jsonl"}}, b={})
    project.prune()
    run_cli(project.capsys, "run", f"{project.name}-a", "--wait", code=3)

    project.write(b={})
    assert "`collect task delete a " in project.prune("--yes", code=1)
    assert project.list_names() == ["a", "b"]
    assert "confirmed: dead letters" in run_cli(project.capsys, "task", "delete", f"{project.name}-a", "--yes")[1]


def make_history(project: Project, sink: dict[str, str], *, has_window: bool) -> dict[str, Any]:
    """Deploy and run the upsert `old`. Its table gets the rows 1 and 2, and then a full run would bring only row 2."""
    source = project.root / f"{project.name}-in.db"
    query_sqlite(source, "CREATE TABLE t (id INTEGER PRIMARY KEY, at DATETIME)")
    query_sqlite(source, "INSERT INTO t VALUES (1, datetime()), (2, datetime())")
    task = project.make_copy("sql", table="t") | INCREMENTAL
    task["sink"] |= sink
    if has_window:
        task["transform"] = [{"plugin": "fields", "where": '"at" > now() - INTERVAL 7 DAY'}]
    project.write(old=task, other={})
    project.prune()
    project.run("old")

    query_sqlite(
        source, "UPDATE t SET at = '2001-01-01 00:00:00' WHERE id = 1" if has_window else "DELETE FROM t WHERE id = 1"
    )
    project.run("old")
    assert project.read_keys("sql") == [1, 2]
    return task


HISTORIES = [({}, False), ({"mode": "upsert"}, True), ({"mode": "upsert", "on_delete": "delete"}, True)]


@pytest.mark.parametrize(("sink", "has_window"), HISTORIES)
@pytest.mark.core("tenant-token*")
def test_an_upsert_that_returns_keeps_its_history(project: Project, sink: dict[str, str], *, has_window: bool) -> None:
    task = make_history(project, sink, has_window=has_window)
    project.write(other={})
    project.prune("--yes")

    query_sqlite(project.root / f"{project.name}-in.db", "INSERT INTO t VALUES (3, datetime())")
    project.write(old=task, other={})
    project.prune("--yes")
    project.run("old")
    assert project.read_keys("sql") == [1, 2, 3]


@pytest.mark.core("tenant-token*")
def test_a_deployment_does_not_read_a_moving_window_again(project: Project) -> None:
    task = make_history(project, {"mode": "upsert"}, has_window=True)
    task["transform"][0]["compute"] = {"twice": "id * 2"}
    for _ in ("edited", "returns"):
        project.write(old=task, other={})
        assert "too old for its filter" in project.prune("--yes", code=1)
        project.write(other={})
        project.prune("--yes")
    assert project.read_keys("sql") == [1, 2]


@pytest.mark.core("tenant-token*")
def test_a_reload_asks_before_it_reads_a_moving_window_again(project: Project) -> None:
    make_history(project, {"mode": "upsert"}, has_window=True)
    reload = ("run", f"{project.name}-old", "--wait", "--reload")
    assert "too old for its filter" in "".join(run_cli(project.capsys, *reload, code=2))
    assert project.read_keys("sql") == [1, 2]

    assert "confirmed: " in "".join(run_cli(project.capsys, *reload, "--yes"))
    assert project.read_keys("sql") == [2]


@pytest.mark.slow
def test_a_confirmed_refresh_says_what_it_destroys(project: Project) -> None:
    make_history(project, {"mode": "upsert"}, has_window=False)
    _, errors = run_cli(project.capsys, "run", f"{project.name}-old", "--wait", "--full-refresh", "--yes")
    assert f"confirmed: {project.name}-old would start over" in errors
    assert project.read_keys("sql") == [2]


def test_a_reload_that_keeps_filtered_rows_asks_nothing(project: Project) -> None:
    make_history(project, {"mode": "upsert", "on_delete": "keep"}, has_window=True)
    project.run("old", "--reload")
    assert project.read_keys("sql") == [1, 2]


@pytest.mark.parametrize(("sink", "has_window"), HISTORIES)
@pytest.mark.core("tenant-token*")
def test_a_renamed_upsert_keeps_its_history(project: Project, sink: dict[str, str], *, has_window: bool) -> None:
    project.write(new=make_history(project, sink, has_window=has_window), other={})
    if "on_delete" in sink:
        assert "could drop rows" in project.prune("--yes", code=1)
        assert project.list_names() == ["old", "other"]
    else:
        project.prune("--yes")
        project.run("new")
    assert project.read_keys("sql") == [1, 2]


def test_a_mirror_that_cannot_list_keys_is_not_replaced_by_a_rename(project: Project) -> None:
    task = project.make_copy("sql", query="SELECT id FROM t") | INCREMENTAL
    task["sink"] |= {"table": "t", "key": ["id"], "on_delete": "delete"}
    task["expect"] = {"dismiss": "unapplied-deletes"}
    project.fill_source()
    project.write(old=task)
    project.prune()
    for key in (1, 2):
        project.fill_source(key)
        project.run("old")

    project.write(new=task)
    assert "cannot find deleted rows" in project.prune("--yes", code=1)
    assert project.read_keys("sql") == [1, 2]


def test_a_faulty_folder_or_an_incomplete_list_prunes_nothing(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    project.write(a={}, b={})
    project.prune()
    project.write()
    project.prune("--yes", code=2)
    project.write(a={"mode": "fll"})
    project.prune("--yes", code=2)
    project.write(a={})
    for text in ("", "a: ["):
        Path("tasks/b.yaml").write_text(text)
        project.prune("--yes", code=2)
    run_cli(project.capsys, "task", "apply", "tasks/a.json", "--project", project.name, "--prune", "--yes", code=2)

    project.write(a={}, c={})
    submit = AsyncClient.submit_task
    monkeypatch.setattr(AsyncClient, "submit_task", lambda client, spec, **_: submit(client, spec | {"mode": "fll"}))
    assert "no task was deleted" in project.prune("--yes", code=3)

    search = TaskLists.search_mesh

    async def lose_slot(*args: Any, **options: Any) -> Any:
        answers, _ = await search(*args, **options)
        return answers, ["local-7"]

    monkeypatch.setattr(TaskLists, "search_mesh", lose_slot)
    for flag in ("--yes", "--check"):
        assert "tasks may be missing" in project.prune(flag, code=1)
    assert project.list_names() == ["a", "b"]


def test_a_broken_link_to_a_subfolder_prunes_nothing(project: Project) -> None:
    project.write(a={}, b={})
    shared = Path("shared").absolute()
    shared.mkdir()
    Path("tasks/b.json").rename(shared / "b.json")
    Path("tasks/more").symlink_to(shared, target_is_directory=True)
    project.prune()

    shared.rename("moved")
    assert "more: the link is broken" in project.prune("--yes", code=2)
    assert project.list_names() == ["a", "b"]
    project.apply()


def test_a_rename_replaces_no_table_that_the_old_task_has_not_written(project: Project) -> None:
    new = project.make_copy("sql")
    old = new | {"streams": {"u": {"skip": True}}}
    project.fill_source(1)
    project.write(old=old, history=project.make_copy("sql", table="u") | INCREMENTAL)
    project.prune()
    project.run("old")
    project.run("history")
    project.write(old=old)
    project.prune("--yes")

    project.fill_source(2)
    project.write(new=new)
    assert "under the old name" in project.prune("--yes", code=1)
    assert project.read_keys("sql", "u") == [1]


@pytest.mark.parametrize(
    ("sink", "is_fixed"),
    [
        ({"plugin": "sql", "schema": "raw", "table": "orders"}, True),
        ({"plugin": "sql", "schema": "raw", "table": "{stream}"}, False),
        ({"plugin": "sql", "schema": "raw"}, False),
        ({"plugin": "jsonl", "path": "{stream}/rows"}, False),
    ],
)
def test_a_shared_schema_is_no_sign_of_a_rename(sink: dict[str, str], is_fixed: bool) -> None:
    assert has_fixed_table({"connection": "dwh", **sink}) == is_fixed


def test_a_task_stays_while_another_waits_for_it(project: Project) -> None:
    waits = {"schedule": None, "after": [f"{project.name}-up"]}
    project.write(up={}, down=waits)
    project.prune()
    project.write(outside=waits)
    project.apply()

    project.write(down=waits)
    assert "down, outside would wait for it forever" in project.prune("--yes", code=1).replace(" and ", ", ")
    project.write(down={}, outside={})
    project.prune("--yes")
    assert project.list_names() == ["down", "outside"]


def test_a_task_joins_a_project_with_its_cursor_and_stays_there(project: Project) -> None:
    project.fill_source(1)
    project.write(a=project.make_copy("jsonl", table="t") | INCREMENTAL)
    project.apply()
    project.run("a")
    project.prune()

    assert "a: unchanged" in project.apply()
    run_cli(project.capsys, "submit", "tasks")
    project.prune("--check")
    project.fill_source(2)
    project.run("a")
    assert project.read_keys("jsonl") == [1, 2]


@pytest.mark.parametrize(("sink", "task_folder"), SINKS_AND_TOKENS, indirect=["task_folder"])
@pytest.mark.parametrize("schedule", [YEARLY["schedule"], None])
@pytest.mark.parametrize(("mode", "keys"), [({}, [2, 3]), (INCREMENTAL, [1, 2, 3])])
def test_a_renamed_task_continues(project: Project, sink: str, schedule: Any, mode: Any, keys: list[int]) -> None:
    task = project.make_copy(sink, table="t") | mode
    project.fill_source(1, 2)
    project.write(old=task)
    project.prune()
    for _ in range(2):  # its generation is then above that of the new task
        project.run("old", "--full-refresh", "--yes")

    project.fill_source(2, 3)
    project.write(new=task | {"schedule": schedule})
    assert "new would take over the sink of old" in project.prune(code=2)
    project.prune("--yes")
    project.prune("--check")
    project.run("new")
    assert project.read_keys(sink) == keys
    assert not show_task(project.capsys, f"{project.name}-new")["run"]["warnings"]


@pytest.mark.parametrize(("sink", "task_folder"), SINKS_AND_TOKENS, indirect=["task_folder"])
@pytest.mark.parametrize("selection", [{"table": "t"}, {}])
@pytest.mark.parametrize("transform", [[], [{"plugin": "fields", "drop": ["n"]}]])
def test_a_renamed_append_stores_each_row_once(project: Project, sink: str, selection: Any, transform: Any) -> None:
    source = project.root / f"{project.name}-in.db"
    query_sqlite(source, "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER); INSERT INTO t VALUES (1, NULL), (2, 5)")
    task = project.make_copy(sink, **selection) | INCREMENTAL | {"incremental": {"field": "n"}, "transform": transform}
    task["sink"]["mode"] = "append"
    project.write(old=task)
    project.prune()
    project.run("old")

    query_sqlite(source, "INSERT INTO t VALUES (3, 5), (4, NULL), (5, 6)")
    project.write(new=task)
    project.prune("--yes")
    project.run("new")
    query_sqlite(source, "INSERT INTO t VALUES (6, 6)")
    project.run("new")
    assert project.read_keys(sink) == [1, 2, 3, 4, 5, 6]


def test_a_rename_replaces_only_the_tables_without_a_history(project: Project) -> None:
    task = project.make_copy("sql") | INCREMENTAL | {"streams": {"u": {"mode": "full"}}}
    project.fill_source(1, 2)
    project.write(old=task)
    project.prune()
    project.run("old")

    project.fill_source(2, 3)
    project.write(new=task)
    project.prune("--yes")
    project.run("new")
    assert [project.read_keys("sql", table) for table in "tu"] == [[1, 2, 3], [2, 3]]


@pytest.mark.parametrize(
    ("on_delete", "mode", "cause"), [("keep", {}, "start over"), ("soft_delete", INCREMENTAL, "miss")]
)
@pytest.mark.core("tenant-token*")
def test_a_rename_that_would_harm_a_history_is_refused(project: Project, on_delete: str, mode: Any, cause: str) -> None:
    task = project.make_copy("sql")
    task["sink"] |= {"on_delete": on_delete, "mode": "upsert"}
    project.fill_source(1)
    project.write(old=task | INCREMENTAL)
    project.prune()
    project.run("old")

    project.write(new=task | mode)
    assert cause in project.prune("--yes", code=1)
    assert project.list_names() == ["old"]


@pytest.mark.parametrize(
    ("mode", "sink", "names", "keys"),
    [
        ({}, {}, "aba", [3]),
        (INCREMENTAL, {"mode": "append"}, "abc", [1, 2, 3]),
        (INCREMENTAL, {}, "abc", [1, 2, 3]),
        (INCREMENTAL, {}, "aba", [1, 2, 3]),
        (INCREMENTAL, {"on_delete": "delete"}, "aba", [3]),
        (INCREMENTAL, {"on_delete": "delete"}, "abc", [3]),
    ],
)
@pytest.mark.core("tenant-token*")
def test_a_task_is_renamed_twice(project: Project, mode: Any, sink: Any, names: str, keys: list[int]) -> None:
    task = project.make_copy("sql", table="t") | mode
    task["sink"] |= sink
    for key, name in enumerate(names, 1):
        project.fill_source(key)
        project.write(**{name: task})
        project.prune("--yes")
        project.run(name)
    assert project.read_keys("sql") == keys


@pytest.mark.slow
def test_a_refresh_says_that_it_keeps_the_rows_of_an_earlier_name(project: Project) -> None:
    project.write(new=make_history(project, {}, has_window=False))
    project.prune("--yes")
    project.run("new")
    refresh = ("run", f"{project.name}-new", "--wait", "--full-refresh", "--yes")
    printed = "".join(run_cli(project.capsys, *refresh))
    assert f"deletes no rows, because the deleted task {project.name}-old" in printed
    assert project.read_keys("sql") == [1, 2]

    query_sqlite(project.root / f"{project.name}.db", "DELETE FROM t")
    assert "deletes no rows" not in "".join(run_cli(project.capsys, *refresh))
    assert project.read_keys("sql") == [2]

    query_sqlite(project.root / f"{project.name}-in.db", "UPDATE t SET id = 3")
    project.run("new", "--full-refresh", "--yes")
    assert project.read_keys("sql") == [3]


@pytest.mark.slow
def test_a_renamed_append_that_returns_names_a_remedy_that_works(project: Project) -> None:
    task = project.make_copy("sql", table="t") | INCREMENTAL
    task["sink"]["mode"] = "append"
    for key, name in enumerate("ab", 1):
        project.fill_source(key)
        project.write(**{name: task})
        project.prune("--yes")
        project.run(name)
    project.write(other={})
    project.prune("--yes")

    project.write(b=task)
    run_cli(project.capsys, "task", "apply", "tasks/b.json", "--yes")
    error = "".join(run_cli(project.capsys, "run", f"{project.name}-b", "--wait", code=1))
    assert f"the deleted task {project.name}-a" in error
    assert "empty the table" in error
    assert project.read_keys("sql") == [1, 2]

    query_sqlite(project.root / f"{project.name}.db", "DELETE FROM t")
    for key in (3, 4):
        project.fill_source(key)
        project.run("b", "--full-refresh", "--yes")
        assert project.read_keys("sql") == [key]


@pytest.mark.parametrize("schedule", [YEARLY["schedule"], "manual"])
@pytest.mark.core("tenant-token*")
def test_a_task_that_never_ran_returns_unasked(project: Project, schedule: str) -> None:
    task = project.make_copy("sql", table="t") | INCREMENTAL | {"schedule": schedule}
    task["sink"]["mode"] = "append"
    project.fill_source(2)
    query_sqlite(project.root / f"{project.name}.db", "CREATE TABLE t (id INTEGER); INSERT INTO t VALUES (1)")
    for name in ("a", "other", "a"):
        project.write(**{name: task if name == "a" else {}})
        project.prune("--yes")
    project.run("a")
    assert project.read_keys("sql") == [1, 2]
