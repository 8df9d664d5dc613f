"""Task files with variables, and `collect task apply` with a folder."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node import AsyncClient, Client
from collect_node.client.errors import InvalidInput
from collect_node.client.task_files import parse_task_file
from collect_node.client.variables import escape_variables, fill_variables
from node.spec.problems import diff_specs
from node.spec.toml import format_task_file
from tests.node.running import RunningNode
from tests.support.command_line import YEARLY, Capture, make_spec, run_cli, show_task


def write_tasks(folder: str, **tasks: dict[str, Any]) -> None:
    Path(folder).mkdir(parents=True, exist_ok=True)
    for name, keys in tasks.items():
        Path(folder, f"{name}.json").write_text(json.dumps(make_spec(f"git-{name}") | keys))


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("lake/${STAGE}/${STAGE}", "lake/dev/dev"),
        ("${STAGE:-other}", "dev"),
        ("${EMPTY:-a b}${UNSET:-}", "a b"),
        ("$${STAGE} $STAGE {stream} $$ ${1}", "${STAGE} $STAGE {stream} $$ ${1}"),
        ("${NESTED}", '${STAGE}"\\1\n'),
    ],
)
def test_variables_are_filled_once(text: str, filled: str) -> None:
    environment = {"STAGE": "dev", "EMPTY": "", "NESTED": '${STAGE}"\\1\n'}
    task = {"a": [{"b": text}, 1], text: None}
    assert fill_variables(task, environment, "f") == {"a": [{"b": filled}, 1], filled: None}


def test_all_variables_that_cannot_be_filled_are_named() -> None:
    task = {"sink": {"path": "${UNSET}/${EMPTY}"}, "source": {"command": ["sh", "-c", "${n:-0}"]}, "${A}": 1, "a": 2}
    with pytest.raises(InvalidInput) as refusal:
        fill_variables(task, {"EMPTY": "", "A": "a"}, "task.toml")
    unset, empty, ambiguous, twice = str(refusal.value).splitlines()
    assert unset.startswith("task.toml: sink.path needs the environment variable UNSET")
    assert "EMPTY" in empty
    assert "source.command has ${n:-0}" in ambiguous
    assert "a is there twice" in twice


@pytest.mark.parametrize("text", ["${A:?needed}", "${A-x}", "${B:-${A}}", "${ A }", "${env:A}", "${A", "${BYTES}"])
def test_a_variable_that_cannot_be_read_is_refused(text: str) -> None:
    with pytest.raises(InvalidInput, match=r"not a valid variable|not UTF-8"):
        fill_variables({"where": f"region = '{text}'"}, {"A": "a", "BYTES": "\udcff"}, "task.toml")


def test_a_command_keeps_the_other_variables_of_a_shell() -> None:
    task = {"command": ["sh", "-c", "echo ${file%.csv}"]}
    assert fill_variables(task, {}, "task.toml") == task


@pytest.mark.costly
@given(st.lists(st.sampled_from(["$", "{", "}", "A", ":-", "${A}"])).map("".join))
def test_a_saved_task_is_read_as_it_was(text: str) -> None:
    saved = format_task_file({"name": text})
    assert parse_task_file("task.toml", escape_variables(saved)) == [tomllib.loads(saved)]


@pytest.mark.costly
@pytest.mark.core("tenant-token")
def test_one_folder_serves_two_environments(
    mesh: RunningNode, task_folder: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tasks("tasks", load={"name": "${STAGE}-load", **YEARLY})
    write_tasks("tasks/more", after={"name": "${STAGE}-after", "after": ["${STAGE}-load"]})
    Path("tasks/_manifest.yaml").write_text("not: a task")
    Path("tasks/README.md").write_text("Our tasks")
    assert run_cli(capsys, "task", "apply", "tasks", code=2)[1].count("variable STAGE, which is unset") == 3
    for stage in ("dev", "prod"):
        monkeypatch.setenv("STAGE", stage)
        out, err = run_cli(capsys, "task", "apply", "tasks", "--plan")
        assert out == f"{stage}-load: would be submitted\n{stage}-after: would be submitted\n"
        assert "does not exist" not in err
        run_cli(capsys, "task", "apply", "tasks", "--check", code=3)
        assert run_cli(capsys, "task", "apply", "tasks")[0] == f"{stage}-load: submitted\n{stage}-after: submitted\n"
        run_cli(capsys, "task", "apply", "tasks", "--check")
    others = run_cli(capsys, "task", "apply", "tasks")[1]
    assert "without a file here, and left alone" in others
    assert "prod-" not in others
    with Client([mesh.url]) as client:
        assert [task.name for task in client.apply("tasks/load.json")] == ["prod-load"]

    run_cli(capsys, "task", "set", "prod-load", "priority=9")
    plans = json.loads(run_cli(capsys, "task", "apply", "tasks", "--check", "-o", "json", code=3)[0])
    assert [(plan["action"], plan["changes"]) for plan in plans] == [("change", {"/priority": [9, None]}), ("none", {})]
    assert "prod-load: priority: 9 -> 5" in run_cli(capsys, "task", "apply", "tasks")[0]
    run_cli(capsys, "task", "apply", "tasks", "--check")


@pytest.mark.costly
def test_one_faulty_file_changes_nothing(task_folder: Path, capsys: Capture) -> None:
    write_tasks("tasks", a=YEARLY)
    run_cli(capsys, "task", "apply", "tasks")
    write_tasks("tasks", a={"priority": 7, **YEARLY}, b=YEARLY, c={"mode": "fll"}, d={"priority": 99})
    for flags in ([], ["--plan"]):
        err = run_cli(capsys, "task", "apply", "tasks", *flags, code=2)[1]
        assert "tasks/c.json" in err
        assert "tasks/d.json" in err
    write_tasks("tasks", c=YEARLY, d={"name": "git-b"})
    assert "b.json and tasks/d.json both define" in run_cli(capsys, "task", "apply", "tasks", code=2)[1]
    assert show_task(capsys, "git-a")["revision"] == 0
    run_cli(capsys, "show", "git-b", code=1)
    Path("empty").mkdir()
    assert "has no task file" in run_cli(capsys, "task", "apply", "empty", code=2)[1]


@pytest.mark.costly
def test_a_link_between_two_tasks_can_be_reversed(task_folder: Path, capsys: Capture) -> None:
    write_tasks("tasks", up=YEARLY, down={"after": ["git-up"]})
    run_cli(capsys, "task", "apply", "tasks")
    write_tasks("tasks", up={"after": ["git-down"]}, down=YEARLY)
    assert '["git-down"]' in run_cli(capsys, "task", "apply", "tasks", "--plan")[0]
    run_cli(capsys, "task", "apply", "tasks")
    assert show_task(capsys, "git-up")["spec"]["after"] == ["git-down"]


@pytest.mark.costly
def test_a_plan_warns_only_of_upstream_tasks_without_a_file(task_folder: Path, capsys: Capture) -> None:
    write_tasks("tasks", head=YEARLY, tail={"after": ["git-head", "git-absent"]})
    printed = "".join(run_cli(capsys, "task", "apply", "tasks", "--plan"))
    assert "git-absent, which does not exist" in printed
    assert "git-head, which does not exist" not in printed


@pytest.mark.costly
def test_a_plan_fails_if_it_would_destroy_rows(task_folder: Path, capsys: Capture) -> None:
    (task_folder / "git.jsonl").write_text('{"n": 1, "m": 1}\n')
    task = {"source": {"plugin": "jsonl", "path": "git.jsonl"}, "sink": {"plugin": "jsonl", "path": "git"}}
    write_tasks("tasks", rows={**task, "mode": "incremental", "incremental": {"field": "n"}})
    run_cli(capsys, "submit", "tasks", "--wait")
    write_tasks("tasks", new=YEARLY, rows={**task, "mode": "incremental", "incremental": {"field": "m"}})
    out, err = run_cli(capsys, "task", "apply", "tasks", "--plan", code=1)
    assert "git-rows would start over" in out
    assert "the edit changes the cursor settings, so" in out
    assert "need --yes" in err
    run_cli(capsys, "task", "apply", "tasks", "--plan", "--yes")
    run_cli(capsys, "task", "apply", "tasks", code=2)
    for flags in (["--plan"], ["--yes"]):
        assert "cannot be reloaded by key" in run_cli(capsys, "task", "apply", "tasks", "--reload", *flags, code=1)[1]
    run_cli(capsys, "show", "git-new", code=1)
    run_cli(capsys, "task", "apply", "tasks", "--yes")
    run_cli(capsys, "task", "apply", "tasks", "--check")

    run_cli(capsys, "task", "delete", "git-rows", "--yes")
    write_tasks("tasks", other=YEARLY)
    assert "git-rows would start over" in run_cli(capsys, "task", "apply", "tasks", "--plan", code=1)[0]
    run_cli(capsys, "task", "apply", "tasks", code=2)
    run_cli(capsys, "show", "git-other", code=1)


@pytest.mark.costly
def test_only_the_changed_task_of_many_is_sent(
    mesh: RunningNode, task_folder: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tasks("tasks", **{f"many{number}": YEARLY for number in range(20)})
    assert run_cli(capsys, "task", "apply", "tasks")[0].count(": submitted\n") == 20
    write_tasks("tasks", many7=YEARLY | {"description": "new"})

    sent = []
    apply_task = AsyncClient.apply_task

    async def record_task(client: AsyncClient, spec: dict[str, Any], **options: Any) -> Any:
        sent.append(spec["name"])
        return await apply_task(client, spec, **options)

    monkeypatch.setattr(AsyncClient, "apply_task", record_task)
    assert run_cli(capsys, "task", "apply", "tasks")[0].count(": unchanged\n") == 19
    assert sent == ["git-many7"]
    assert show_task(capsys, "git-many7")["spec"]["description"] == "new"


def test_a_new_empty_table_is_a_change() -> None:
    before = {"streams": {"orders": {}}}
    assert diff_specs(before, before) == {}
    assert diff_specs(before, {"streams": {"orders": {}, "items": {}}}) == {"/streams/items": (None, {})}
