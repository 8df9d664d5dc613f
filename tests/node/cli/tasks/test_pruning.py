"""`collect task apply --project --prune` on a real node: what it deletes, and how a renamed task continues."""

import json
import shutil
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, Client
from node.cli.tasks.renames import has_fixed_table
from node.services.tasks.listing import TaskLists
from tests.node.cli.test_commands import YEARLY, Capture, make_spec, run_cli, show_task
from tests.node.running import RunningNode
from tests.plugins.databases import query_sqlite
from tests.plugins.sample_data import read_published_jsonl

pytestmark = pytest.mark.costly

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}}


@dataclass
class Project:
    """The folder `tasks`. The node is shared, so the names of the tasks and files begin with that of the project."""

    mesh: RunningNode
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
            query_sqlite(self.mesh.root / f"{self.name}-in.db", "; ".join(script))

    def make_copy(self, sink: str, **selection: str) -> dict[str, Any]:
        place = {"path": f"{self.name}.db", "table": "{stream}"} if sink == "sql" else {"path": self.name + "/{stream}"}
        return {
            "source": {"plugin": "sql", "path": f"{self.name}-in.db", **selection},
            "sink": {"plugin": sink, **place},
        }

    def read_keys(self, sink: str, table: str = "t") -> list[int]:
        if sink == "jsonl":
            return sorted(row["id"] for row in read_published_jsonl(self.mesh.root / self.name / table))
        return sorted(key for (key,) in query_sqlite(self.mesh.root / f"{self.name}.db", f"SELECT id FROM {table}"))


@pytest.fixture
def project(mesh: RunningNode, capsys: Capture) -> Project:
    return Project(mesh, capsys, f"p{uuid.uuid4().hex[:8]}")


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


@pytest.mark.parametrize("sink", ["sql", "jsonl"])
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


@pytest.mark.parametrize("sink", ["sql", "jsonl"])
@pytest.mark.parametrize("selection", [{"table": "t"}, {}])
@pytest.mark.parametrize("transform", [[], [{"plugin": "fields", "drop": ["n"]}]])
def test_a_renamed_append_stores_each_row_once(project: Project, sink: str, selection: Any, transform: Any) -> None:
    source = project.mesh.root / f"{project.name}-in.db"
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
        (INCREMENTAL, {"on_delete": "delete"}, "abc", [3]),
    ],
)
def test_a_task_is_renamed_twice(project: Project, mode: Any, sink: Any, names: str, keys: list[int]) -> None:
    task = project.make_copy("sql", table="t") | mode
    task["sink"] |= sink
    for key, name in enumerate(names, 1):
        project.fill_source(key)
        project.write(**{name: task})
        project.prune("--yes")
        project.run(name)
    assert project.read_keys("sql") == keys
