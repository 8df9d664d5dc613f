"""Real nodes: `after` starts tasks, and `[[steps]]` run after a run was published."""

import asyncio
import contextlib
import os
import sqlite3
import subprocess
import tomllib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.tasks import TERMINAL, Run, Task
from node.commands.cli import app
from node.services.tasks.create import dependencies
from tests.docs.blocks import DOCS, read_blocks
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.plugins.sample_data import read_published_jsonl
from tests.scenarios.mesh import COMMAND, Mesh, fetch_task, submit_task, wait_for_end, wait_until
from tests.support.live_view import render_small
from tests.support.waiting import HANG_TIMEOUT
from tests.tui.shapes import make_snapshot
from tui.model.ui import UiState

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]

PROGRAMS = '[exec.programs]\nsh = ["sh", "-c"]\ndbt = ["true"]\n'
ONCE = {"retry": {"attempts": 1}}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("orchestration")
    (root / "node.toml").write_text(PROGRAMS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dependencies, "POLL_INTERVAL", 0.05)
        patch.setattr(dependencies, "MAX_READS_PER_SECOND", 1000)
        with contextlib.closing(RunningNode(root, file=root / "node.toml")) as running:
            running.run(wait_until_ready(running.app))
            yield running


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as session:
        yield session


def make_task(root: Path, name: str, **more: Any) -> dict[str, Any]:
    """It copies two records from NAME.jsonl."""
    (root / f"{name}.jsonl").write_text('{"id": 1}\n{"id": 2}\n')
    sink = {} if "sinks" in more else {"sink": {"plugin": "jsonl", "path": f"out/{name}"}}
    return {"name": name, "source": {"plugin": "jsonl", "path": f"{name}.jsonl"}, **sink, **ONCE, **more}


def make_shell_step(script: str, **more: Any) -> dict[str, Any]:
    return {"program": "sh", "args": [script], **more}


def make_gate(name: str) -> dict[str, Any]:
    """A step that creates NAME.began, and then waits for the file NAME.open."""
    return make_shell_step(f"echo $COLLECT_RUN >> {name}.began; until [ -e {name}.open ]; do sleep 0.02; done")


async def wait_for_file(path: Path) -> None:
    await wait_until(lambda: asyncio.to_thread(path.exists), path.name)


async def wait_for_runs(client: AsyncClient, name: str, count: int) -> list[Run]:
    async def list_ended_runs() -> list[Run] | None:
        runs = await client.list_runs(name)
        return runs if sum(run.state in TERMINAL for run in runs) >= count else None

    runs = await wait_until(list_ended_runs, f"{count} runs of {name}")
    assert len(runs) == count
    return runs


async def wait_for_reason(client: AsyncClient, name: str, text: str) -> Task:
    async def find_reason() -> Task | None:
        task = await client.get_task(name)
        return task if text in (task.reason or "") else None

    return await wait_until(find_reason, f"{name}: {text}")


def query(file: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file)) as db:
        return db.execute(statement).fetchall()


# ---- after


async def test_a_task_runs_once_each_time_all_upstream_tasks_have_succeeded(
    node: RunningNode, client: AsyncClient
) -> None:
    joined = make_task(node.root, "joined", after=["left", "right"])
    assert "left, which does not exist" in (await client.submit_task(joined)).warnings[0]
    await client.submit_task(make_task(node.root, "left"))
    await wait_for_reason(client, "joined", "right, which does not exist")
    await client.submit_task(make_task(node.root, "right", steps=[make_shell_step("test -e right.ok")]))
    assert (await wait_for_reason(client, "joined", "right, whose last run ended failed")).status == "blocked"
    assert "right, whose last run ended failed" in (await client.explain_task("joined")).reasons[0]
    assert (await client.submit_task(joined)).started_run is None
    assert not await client.list_runs("joined")

    (node.root / "right.ok").touch()
    await client.control_task("right", "retry")
    await wait_for_runs(client, "joined", 1)
    await client.control_task("left", "run")
    await wait_for_reason(client, "joined", "run of right (succeeded)")
    await wait_for_runs(client, "joined", 1)
    await client.control_task("right", "run")
    assert [run.state for run in await wait_for_runs(client, "joined", 2)] == ["succeeded"] * 2

    await client.delete_task("left")
    await wait_for_reason(client, "joined", "left, which does not exist")


async def test_successes_during_a_run_or_a_pause_cause_one_more_run(node: RunningNode, client: AsyncClient) -> None:
    await client.submit_task(make_task(node.root, "fast"))
    await client.submit_task(make_task(node.root, "slow", after=["fast"], steps=[make_gate("slow")]))
    await wait_for_file(node.root / "slow.began")
    for count in (2, 3):
        await client.control_task("fast", "run")
        await wait_for_runs(client, "fast", count)
    (node.root / "slow.open").touch()
    await wait_for_reason(client, "slow", "run of fast (succeeded)")
    await wait_for_runs(client, "slow", 2)

    await client.control_task("slow", "pause")
    for count in (4, 5):
        await client.control_task("fast", "run")
        await wait_for_runs(client, "fast", count)
    await wait_for_runs(client, "slow", 2)
    await client.control_task("slow", "resume")
    await wait_for_runs(client, "slow", 3)
    await client.control_task("slow", "run")
    await wait_for_runs(client, "slow", 4)
    await wait_for_reason(client, "slow", "run of fast (succeeded)")


async def test_a_cancel_holds_until_the_task_is_submitted_again(node: RunningNode, client: AsyncClient) -> None:
    spec = make_task(node.root, "held", after=["holder"])
    await client.submit_task(spec)
    assert (await client.control_task("held", "cancel")).state == "cancelled"
    await client.submit_task(make_task(node.root, "holder"))
    await wait_for_runs(client, "holder", 1)
    assert not await client.list_runs("held")
    await client.submit_task(spec)
    await wait_for_runs(client, "held", 1)
    await client.delete_task("held")
    await client.submit_task(spec)
    await wait_for_runs(client, "held", 2)
    await wait_for_reason(client, "held", "run of holder")


async def test_a_name_with_sinks_stands_for_all_of_them(node: RunningNode, client: AsyncClient) -> None:
    sinks = {name: {"plugin": "jsonl", "path": f"out/fan-{name}"} for name in "xy"}
    await client.submit_with_sinks(make_task(node.root, "fan", sinks=sinks, steps=[{**make_gate("fan"), "sink": "y"}]))
    await client.submit_task(make_task(node.root, "fan-in", after=["fan"]))
    await wait_for_reason(client, "fan-in", "run of fan.y (running)")
    (node.root / "fan.open").touch()
    await wait_for_runs(client, "fan-in", 1)
    assert len((node.root / "fan.began").read_text().split()) == 1
    with pytest.raises(ProblemError, match=r"fan\.x -> fan-in -> fan\.x"):
        await client.replace_task("fan.x", make_task(node.root, "fan.x", after=["fan-in"]), yes=True)


async def test_a_cycle_is_refused_with_its_path(node: RunningNode, client: AsyncClient) -> None:
    with pytest.raises(ProblemError, match="c0 -> c0"):
        await client.submit_task(make_task(node.root, "c0", after=["c0"]))
    await client.submit_task(make_task(node.root, "c1", after=["c2"]))
    await client.submit_task(make_task(node.root, "c2", after=["c3"]))
    with pytest.raises(ProblemError, match="c3 -> c1 -> c2 -> c3"):
        await client.submit_task(make_task(node.root, "c3", after=["c1"]))
    pair = [make_task(node.root, "c4", after=["c5"]), make_task(node.root, "c5", after=["c4"])]
    answers = await asyncio.gather(*map(client.submit_task, pair), return_exceptions=True)
    assert sum(isinstance(answer, ProblemError) for answer in answers) == 1


# ---- steps


@pytest.mark.parametrize("kind", ["full", "incremental", "range", "streams", "solo"])
async def test_a_retry_repeats_the_steps_but_not_the_load(node: RunningNode, client: AsyncClient, kind: str) -> None:
    name, file = f"retry-{kind}", node.root / f"{kind}.db"
    query(node.root / f"{name}.db", "CREATE TABLE t AS SELECT 1 AS id UNION SELECT 2")
    settings: dict[str, Any] = {
        "full": {},
        "incremental": {"mode": "incremental", "incremental": {"field": "id"}},
        "range": {"mode": "range", "range": {"field": "id", "from": 0, "to": 9}},
        "streams": {"source": {"plugin": "sql", "path": f"{name}.db", "schema": "main"}},
        "solo": {"source": {"plugin": "bench", "records": 2}},
    }
    steps = [
        {"sql": "CREATE TABLE IF NOT EXISTS seen (n); INSERT INTO seen SELECT count(*) FROM t;"},
        make_shell_step(
            f"echo $COLLECT_TASK $COLLECT_RECORDS >> {name}.log; echo so far; printf boom >&2; test -e {name}.ok"
        ),
    ]
    sink = {"plugin": "sqlite", "path": file.name, "table": "{stream}" if kind == "streams" else "t", "mode": "append"}
    retry = {"attempts": 2, "delay": 0.01}
    await client.submit_task(make_task(node.root, name, sink=sink, steps=steps, retry=retry, **settings[kind]))
    (run,) = await wait_for_runs(client, name, 1)
    assert (run.state, run.records.written) == ("failed", 2)
    assert "step 2 (sh) failed: ended with exit status 1; output: so far | boom" in (run.error or "")
    assert query(file, "SELECT n FROM seen") == [(2,)]

    (node.root / f"{name}.jsonl").write_text('{"id": 1}\n{"id": 2}\n{"id": 3}\n')
    await client.control_task(name, "retry")
    assert (await wait_for_runs(client, name, 2))[1].state == "failed"
    (node.root / f"{name}.ok").touch()
    await client.control_task(name, "retry")
    run = (await wait_for_runs(client, name, 3))[2]
    assert (run.state, run.records.read) == ("succeeded", 0)
    assert query(file, "SELECT n FROM seen") == [(2,)] * 3
    assert (node.root / f"{name}.log").read_text().splitlines() == [f"{name} 2"] * 5

    await client.control_task(name, "run")
    run = (await wait_for_runs(client, name, 4))[3]
    rows = {"full": 5, "incremental": 3, "range": 3}.get(kind, 4)
    assert (run.state, query(file, "SELECT count(*) FROM t")) == ("succeeded", [(rows,)])


async def test_steps_do_not_run_after_a_failed_load(node: RunningNode, client: AsyncClient) -> None:
    steps = [make_shell_step("touch unloaded.ran")]
    await client.submit_task(make_task(node.root, "unloaded", steps=steps, expect={"records": 3}))
    assert (await wait_for_runs(client, "unloaded", 1))[0].state == "failed"
    assert not (node.root / "unloaded.ran").exists()


async def test_a_retry_of_a_replay_runs_only_the_corrected_steps(node: RunningNode, client: AsyncClient) -> None:
    spec = make_task(node.root, "replayed", steps=[make_shell_step("test ! -e replayed.bad")])
    (node.root / "replayed.jsonl").write_text('{"id": 1}\nbroken\n')
    await client.submit_task(spec)
    assert (await wait_for_runs(client, "replayed", 1))[0].state == "partial"
    (letter,) = (await client.list_dead_letters("replayed")).items
    (node.root / "replayed.bad").touch()
    await client.control_task("replayed", "retry", {"letters": [{"id": letter.id, "record": {"id": 2}}]})
    assert (await wait_for_runs(client, "replayed", 2))[1].state == "failed"
    assert not (await client.list_dead_letters("replayed")).items
    await client.replace_task("replayed", {**spec, "steps": [make_shell_step("true")]}, yes=True)
    await client.control_task("replayed", "retry")
    assert (await wait_for_runs(client, "replayed", 3))[2].state == "succeeded"
    assert sorted(row["id"] for row in read_published_jsonl(node.root / "out/replayed")) == [1, 2]


async def test_a_timeout_ends_the_program_and_its_output_hides_secrets(node: RunningNode, client: AsyncClient) -> None:
    await client.store_secret("STEP_KEY", "very-secret-value")
    step = make_shell_step("echo key $KEY; sleep 100", env={"KEY": {"secret": "STEP_KEY"}}, timeout="1s")
    await client.submit_task(make_task(node.root, "hung", steps=[step]))
    (run,) = await wait_for_runs(client, "hung", 1)
    assert (run.error or "").endswith("took longer than 1 s; if it needs longer, raise its timeout; output: key ***")


async def test_a_cancel_ends_a_step_and_keeps_the_load(node: RunningNode, client: AsyncClient) -> None:
    await client.submit_task(make_task(node.root, "stopped", steps=[make_gate("stopped")]))
    await wait_for_file(node.root / "stopped.began")
    await wait_for_reason(client, "stopped", "published; at step 1 of 1")
    await client.control_task("stopped", "cancel")
    assert (await wait_for_runs(client, "stopped", 1))[0].state == "cancelled"
    (node.root / "stopped.open").touch()
    await client.control_task("stopped", "retry")
    run = (await wait_for_runs(client, "stopped", 2))[1]
    assert (run.state, run.records.read) == ("succeeded", 0)


SQLITE = {"plugin": "sqlite", "path": "refused.db", "table": "t"}
SERVER = {"plugin": "sql", "url": "postgresql://me@db.example.org/shop", "table": "t"}


@pytest.mark.parametrize(
    ("step", "more", "message"),
    [
        ({}, {}, "either 'sql' or 'program'"),
        ({"sqll": "SELECT 1"}, {}, "did you mean 'sql'"),
        ({"sql": "SELECT 1"}, {}, "exactly one SQL sink"),
        ({"sql": "SELECT 1"}, {"sink": SERVER}, "need a connection on which an admin"),
        ({"sql": "SELECT 1"}, {"sink": SQLITE, "tenant": "guests"}, "embedded database"),
        ({"program": "sh"}, {"tenant": "guests"}, "isolated tenant cannot run programs"),
        ({"program": "rm"}, {}, "no live node allows"),
        ({"program": "sh", "env": {"LD_PRELOAD": "x"}}, {}, "cannot set the variable"),
        ({"program": "sh", "env": {"A": {"secret": "NONE"}}}, {}, "no live node has the secret"),
    ],
)
async def test_a_step_is_checked_at_submit(
    node: RunningNode, client: AsyncClient, *, step: dict[str, Any], more: dict[str, Any], message: str
) -> None:
    with contextlib.suppress(ProblemError):
        await client.create_tenant("guests", {})
    with pytest.raises(ProblemError) as refused:
        await client.submit_task(make_task(node.root, "refused", source={"plugin": "bench"}, steps=[step], **more))
    (error,) = refused.value.problem.errors
    assert error.pointer.startswith("/steps/0")
    assert message in f"{error.message} {error.remedy}"


async def test_a_step_may_consume_the_loaded_rows(node: RunningNode, client: AsyncClient) -> None:
    steps = [{"sql": "CREATE TABLE IF NOT EXISTS kept (id); INSERT INTO kept SELECT id FROM t; DELETE FROM t"}]
    sink = {"plugin": "sqlite", "path": "consumed.db", "table": "t"}
    mode = {"mode": "incremental", "incremental": {"field": "id"}, "expect": {"consumed": True}}
    await client.submit_task(make_task(node.root, "consumed", sink=sink, steps=steps, **mode))
    await wait_for_runs(client, "consumed", 1)
    (node.root / "consumed.jsonl").write_text('{"id": 2}\n{"id": 3}\n')
    await client.control_task("consumed", "run")
    await wait_for_runs(client, "consumed", 2)
    assert query(node.root / "consumed.db", "SELECT id FROM kept ORDER BY id") == [(1,), (2,), (3,)]


async def test_sql_needs_the_permission_at_submit_and_at_each_run(
    node: RunningNode, client: AsyncClient, postgresql: str
) -> None:
    db = ScratchDatabase(postgresql)
    steps = [{"sql": "CREATE TABLE IF NOT EXISTS seen (n int); INSERT INTO seen SELECT count(*) FROM t"}]
    spec = make_task(node.root, "allowed", sink={"connection": "dwh", "table": "t"}, steps=steps)
    await client.add_connection("dwh", db.url)
    with pytest.raises(ProblemError, match="dwh does not allow SQL steps"):
        await client.submit_task(spec)
    await client.add_connection("dwh", ConnectionSpec(url=db.url, allow_sql=True))
    await client.submit_task(spec)
    assert (await wait_for_runs(client, "allowed", 1))[0].state == "succeeded"
    await client.add_connection("dwh", db.url)
    await client.control_task("allowed", "run")
    assert "dwh does not allow SQL steps" in ((await wait_for_runs(client, "allowed", 2))[1].error or "")
    assert db.read_table("seen") == [{"n": 2}]


# ---- steps alone


async def test_steps_alone_run_after_two_loads(node: RunningNode, client: AsyncClient, postgresql: str) -> None:
    db = ScratchDatabase(postgresql)
    (example,) = read_blocks(DOCS / "tasks" / "orchestration.md", "toml steps")
    spec = tomllib.loads(example) | ONCE | {"after": ["one", "two"]}
    spec["steps"].append({"connection": "dwh", "sql": "CREATE TABLE pairs AS SELECT count(*) AS n FROM one, two"})
    await client.add_connection("dwh", db.url)
    with pytest.raises(ProblemError, match="dwh does not allow SQL steps"):
        await client.submit_task(spec)

    await client.add_connection("dwh", ConnectionSpec(url=db.url, allow_sql=True))
    await client.submit_task(spec)
    await client.submit_task({"name": "last", "after": ["models"], "steps": [make_shell_step("true")]})
    for name in spec["after"]:
        await client.submit_task(make_task(node.root, name, sink={"connection": "dwh", "table": name}))
    for name in ("models", "last"):
        (run,) = await wait_for_runs(client, name, 1)
        assert run.state == "succeeded", run.error
    assert db.read_table("pairs") == [{"n": 4}]

    await client.add_connection("dwh", db.url)
    await client.control_task("models", "run")
    error = (await wait_for_runs(client, "models", 2))[1].error or ""
    assert error.startswith("step 1 (sql) failed: the connection dwh does not allow SQL steps")


async def test_manual_steps_run_only_when_asked_and_show_no_source(
    node: RunningNode, client: AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    async def collect(line: str, code: int = 0) -> str:
        result = await asyncio.to_thread(app.run_command, [*line.split(), "--url", node.url])
        output = "".join(capsys.readouterr())
        assert result == code, output
        assert "task:none" not in output
        return output

    await client.add_connection("marks", ConnectionSpec(url="sqlite:marks.db", allow_sql=True))
    query(node.root / "marks.db", "CREATE TABLE marks (n)")
    file = node.root / "mark.toml"
    for count in (1, 2):
        step = f'{{connection = "marks", sql = "INSERT INTO marks VALUES ({count})"}}'
        file.write_text(f'name = "mark"\nschedule = "manual"\nsteps = [{step}]')
        await collect(f"task apply {file}")
        await collect(f"task apply {file} --check")
        await collect(f"submit {file}")
        await collect("run mark --wait")
    assert query(node.root / "marks.db", "SELECT n FROM marks") == [(1,), (2,)]

    task = await client.get_task("mark")
    assert (task.status, task.warnings, task.next_run_at, task.source) == ("healthy", [], None, None)
    top = render_small(make_snapshot(task=task), UiState(screen="task", ref=task.id))
    assert "\nsteps SQL on marks\n" in top
    assert "\nrows " not in top
    assert "SQL on marks" in await collect("show mark")
    for line in ("list", "show mark --spec --runs --shards", "why mark", "logs mark", "task report mark", "alert list"):
        await collect(line)
    await collect(f"submit {file} --plan")
    for line in (f"task export mark {node.root}/mark.csv", "diff mark"):
        assert "only steps" in await collect(line, 1)
    await collect("task delete mark --yes")


async def test_a_load_becomes_a_task_of_steps_and_back(node: RunningNode, client: AsyncClient) -> None:
    load = make_task(node.root, "turned", schedule="manual")
    steps = {"name": "turned", "schedule": "manual", "steps": [make_shell_step("true")]}
    for count, spec in enumerate((load, steps, load), start=1):
        await client.apply_task(spec)
        await client.control_task("turned", "run")
        assert (await wait_for_runs(client, "turned", count))[-1].state == "succeeded"
        assert len(read_published_jsonl(node.root / "out/turned")) == 2


# ---- the command line


async def test_the_examples_of_the_documentation_form_a_chain(
    node: RunningNode, client: AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    report, orders = read_blocks(DOCS / "tasks" / "orchestration.md", "toml chain")
    (node.root / "orders.csv").write_text("country,total\nDE,1\nDE,2\n")
    await client.store_secret("DWH_PASSWORD", "guest")
    await client.submit_task(make_task(node.root, "customers"))

    async def apply_files(*texts: str) -> int:
        files = [node.root / f"chain-{number}.toml" for number in range(len(texts))]
        for file, text in zip(files, texts, strict=True):
            file.write_text(text)
        return await asyncio.to_thread(app.run_command, ["task", "apply", *map(str, files), "--url", node.url])

    assert await apply_files(report, f'after = ["report"]\n{orders}') == 2
    assert "report -> orders -> report" in capsys.readouterr().err
    assert not (await client.list_tasks(name="report")).items
    assert await apply_files(report, orders) == 0
    assert "does not exist" not in capsys.readouterr().err
    assert (await client.wait("report", timeout=HANG_TIMEOUT)).records == 1


@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.core("False")
def test_collect_copy_runs_steps_as_the_caller(tmp_path: Path, postgresql: str, *, streams: bool) -> None:
    db = ScratchDatabase(postgresql)
    query(tmp_path / "in.db", "CREATE TABLE t AS SELECT 1 AS id UNION SELECT 2")
    (tmp_path / "task.toml").write_text(f"""
        source = {{plugin = "sql", path = "in.db", {'schema = "main"' if streams else 'table = "t"'}}}
        sink = {{plugin = "sql", url = "{db.url}", table = "{{stream}}", mode = "append"}}
        retry.attempts = 1
        steps = [
            {{sql = "CREATE TABLE IF NOT EXISTS seen (n int); INSERT INTO seen SELECT count(*) FROM t"}},
            {{program = "sh", args = ["-c", "echo status $STATUS; exit $STATUS"]}},
        ]
    """)

    def run_copy(status: str) -> "subprocess.CompletedProcess[str]":
        environ = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "STATUS": status}
        command = [str(COMMAND.with_name("collect")), "copy", "task.toml"]
        return subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)

    failed = run_copy("7")
    assert (failed.returncode, "output: status 7" in failed.stderr) == (1, True), failed.stderr
    (tmp_path / "task.toml").write_text((tmp_path / "task.toml").read_text().replace("exit $STATUS", "true"))
    assert (retried := run_copy("7")).returncode == 0, retried.stderr
    assert db.read_table("seen") == [{"n": 2}] * 2


# ---- crashes


@pytest.mark.campaign
async def test_steps_and_triggers_survive_the_death_of_their_nodes(tmp_path: Path) -> None:
    """Only b and c have the program. The first kill hits the steps, the second the run that they have triggered."""
    mesh = Mesh(tmp_path)
    (tmp_path / "with-programs.toml").write_text(mesh.config.read_text() + PROGRAMS)
    for other in mesh.nodes[1:]:
        other.config = tmp_path / "with-programs.toml"
    async with mesh:
        first, root = mesh.nodes[0], mesh.root
        sink = {"plugin": "sqlite", "path": "up.db", "table": "t", "mode": "append"}
        await submit_task(first, make_task(root, "down", after=["up"], steps=[make_gate("down")]), durability=2)
        await submit_task(first, make_task(root, "up", sink=sink, steps=[make_gate("up")]), durability=2)
        await wait_for_file(root / "up.began")
        (root / "up.jsonl").write_text('{"id": 3}\n')
        for member in mesh.nodes:
            await member.kill()
        (root / "up.began").unlink()
        (root / "up.open").touch()
        await asyncio.gather(*(member.start() for member in mesh.nodes))
        assert (await wait_for_end(first, "up")).state == "succeeded"
        assert (root / "up.began").exists()
        assert query(root / "up.db", "SELECT id FROM t ORDER BY id") == [(1,), (2,)]

        await wait_for_file(root / "down.began")
        steward = mesh.get_node((await fetch_task(first, "down")).steward or "")
        await steward.kill()
        (root / "down.open").touch()
        async with next(member for member in mesh.nodes if member.running).open_client() as client:
            await wait_for_reason(
                client, "down", "last run succeeded; waits for a new successful run of up (succeeded)"
            )
            await wait_for_runs(client, "down", 1)
            await client.control_task("up", "run")
            await wait_for_runs(client, "down", 2)
        assert len(set((root / "down.began").read_text().split())) == 2
