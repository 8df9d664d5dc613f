"""Code that travels with its task: the commands, and attacks on a node that accepts it."""

import hashlib
import json
import os
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import asdict, replace

from collect_node import AsyncClient, Client, ProblemError
from collect_node.plugin import CollectError
from collect_node.schema.backup import ImportRequest
from collect_node.schema.code import MAX_CODE_BYTES, CodeBundle
from node.services.code import CodeService
from tests.node.running import RunningNode, wait_until_ready
from tests.support.command_line import Capture, run_cli
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

FEED = """
import os
def read():
    import rates
    yield {"id": 1, "rate": rates.RATE, "pid": os.getpid()}
def double(row):
    return {**row, "rate": row["rate"] * 2}
"""
BUNDLE = CodeBundle(
    function="feed.py:read", tenant="default", digest="0" * 16, files={"feed.py": FEED, "rates.py": "RATE = 1"}
)
SENT = {"function": BUNDLE.function, "digest": BUNDLE.digest, "code": BUNDLE.compute_id()}


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("host")
    (root / "listed.py").write_text("def read(): yield {'id': 1, 'rate': 7}")
    (root / "node.toml").write_text('[exec]\naccept_code = true\nfunctions = ["listed.py:read"]')
    with closing(RunningNode(root)) as node, Client(node.url) as client:
        node.run(wait_until_ready(node.app))
        client.create_tenant("guests", {})
        yield node


@pytest.fixture
async def admin(host: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(host.url) as client:
        await client.send_code(BUNDLE)
        yield client


@pytest.fixture
def folder(host: RunningNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("COLLECT_URL", host.url)
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    for name, text in BUNDLE.files.items():
        (project / name).write_text(text)
    return project


def build_task(name: str, source: dict[str, str], **more: Any) -> dict[str, Any]:
    sink = {"plugin": "sql", "url": f"sqlite:{name}.db", "table": "rows"}
    return {"name": name, "schedule": "0 3 1 6 *", "source": {"plugin": "python", **source}, "sink": sink, **more}


def write_task(name: str, function: str = "feed.py:read", **more: Any) -> str:
    Path(f"{name}.json").write_text(json.dumps(build_task(name, {"function": function}, **more)))
    return f"{name}.json"


def run_task(capsys: Capture, node: RunningNode, name: str, column: str = "rate") -> list[int]:
    run_cli(capsys, "run", name, "--wait", "--timeout", "60s")
    with closing(sqlite3.connect(node.root / f"{name}.db")) as db:
        return [value for (value,) in db.execute(f"SELECT {column} FROM rows")]


def list_stored(node: RunningNode) -> set[Path]:
    return set((node.app.config.node.data_dir / "code").glob("*"))


def sweep(node: RunningNode) -> None:
    (service,) = (service for service in node.app.host.services if isinstance(service, CodeService))
    node.run(service.remove_unused_code())


@pytest.mark.core
def test_code_is_sent_edited_and_removed(host: RunningNode, folder: Path, capsys: Capture) -> None:
    write_task("feed", transform=[{"plugin": "python", "function": "feed:double"}])
    (folder / "rates.py").write_text("RATE = 2")
    before = list_stored(host)
    run_cli(capsys, "task", "apply", ".", "--check", code=3)
    assert list_stored(host) == before

    run_cli(capsys, "task", "apply", ".")
    first = list_stored(host) - before
    assert run_task(capsys, host, "feed") == [4]
    assert run_task(capsys, host, "feed", "pid") != [os.getpid()]
    run_cli(capsys, "task", "apply", ".", "--check")

    (folder / "rates.py").write_text("RATE = 2  # a comment")
    assert "digest" not in run_cli(capsys, "task", "apply", ".", "--plan")[0]

    (folder / "rates.py").write_text("RATE = 5")
    run_cli(capsys, "task", "apply", ".", "--yes")
    second = list_stored(host) - before - first
    sweep(host)
    assert first < list_stored(host)
    sweep(host)
    assert list_stored(host) - before == second
    assert run_task(capsys, host, "feed") == [10]

    run_cli(capsys, "task", "delete", "feed", "--yes")
    sweep(host)
    sweep(host)
    assert list_stored(host) <= before


def test_an_operator_submits_an_allowed_function_but_sends_no_code(
    host: RunningNode, folder: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "listed.py").write_text("not even Python")
    (folder / "rates.py").write_text("RATE = 666")
    before = list_stored(host)
    run_cli(capsys, "submit", write_task("by-admin", "listed.py:read"))
    with Client(host.url) as client:
        monkeypatch.setenv("COLLECT_TOKEN", client.create_access_token("deploy", role="operator").token)

    run_cli(capsys, "submit", write_task("listed", "listed.py:read"))
    assert run_task(capsys, host, "listed") == [7]
    assert "only an admin" in run_cli(capsys, "submit", write_task("own"), code=1)[1]
    assert list_stored(host) == before


def test_the_command_sends_no_file_from_outside_the_folder(folder: Path, capsys: Capture) -> None:
    outside = folder.parent / "outside.py"
    outside.write_text(FEED)
    (folder / "link.py").symlink_to(outside)
    for file in ("../outside.py", outside, "link.py"):
        assert "outside the folder" in run_cli(capsys, "submit", write_task("out", f"{file}:read"), code=2)[1]


@pytest.mark.usefixtures("folder")
def test_a_node_accepts_no_code_by_default(tmp_path: Path, capsys: Capture) -> None:
    with closing(RunningNode(tmp_path)) as node, Client(node.url) as client:
        node.run(wait_until_ready(node.app))
        with pytest.raises(ProblemError, match=r"is a key of node\.toml"):
            client.change_settings({"exec.accept_code": True})
        with pytest.raises(ProblemError, match="--accept-code"):
            client.send_code(BUNDLE)
        assert "--accept-code" in run_cli(capsys, "submit", write_task("off"), "--url", node.url, code=2)[1]
        assert not list_stored(node)


@pytest.mark.usefixtures("folder")
def test_an_imported_task_has_no_code_until_it_is_applied(
    host: RunningNode, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_cli(capsys, "task", "apply", write_task("restored"))
    with Client(host.url) as client:
        history = client.get_task_history("restored")

    with closing(RunningNode(tmp_path, settings={"exec.accept_code": "true"})) as node, Client(node.url) as client:
        node.run(wait_until_ready(node.app))
        monkeypatch.setenv("COLLECT_URL", node.url)
        client.import_tasks(ImportRequest([history], resume=True))
        client.start_run("restored")
        block_until(lambda: "lacks the code of feed.py:read" in str(client.get_task("restored")))
        assert not list_stored(node)

        run_cli(capsys, "task", "apply", ".", "--check", code=3)
        run_cli(capsys, "task", "apply", ".")
        assert run_task(capsys, node, "restored") == [1]


@pytest.mark.core
@pytest.mark.parametrize(("role", "tenant"), [("viewer", None), ("operator", None), ("admin", "guests")])
async def test_lesser_roles_neither_send_nor_read_code(
    host: RunningNode, admin: AsyncClient, role: str, tenant: str | None
) -> None:
    created = await admin.create_access_token(f"lesser-{role}", role=role, tenant=tenant)
    async with AsyncClient(host.url, token=created.token) as client:
        for call in (client.send_code(BUNDLE), client.get_code(SENT["code"]), client.import_tasks(ImportRequest([]))):
            with pytest.raises(ProblemError) as caught:
                await call
            assert caught.value.problem.status == 403
    assert await admin.get_code(SENT["code"]) == BUNDLE


@pytest.mark.core
@pytest.mark.parametrize(
    ("source", "more", "message"),
    [
        ({"function": "feed.py:double"}, {}, "no live node has this code"),
        ({"function": "os:abort"}, {}, "no live node has this code"),
        ({"digest": "1" * 16}, {}, "no live node has this code"),
        ({"code": "../cluster.key"}, {}, "not the id"),
        ({"code": "", "digest": f"{BUNDLE.digest}/default/{SENT['code']}"}, {}, "no live node allows"),
        ({}, {"tenant": "sales"}, "no live node has this code"),
        ({}, {"tenant": "guests"}, "isolated tenant"),
        ({}, {"sites": {}}, "no code is sent to sites"),
    ],
)
async def test_a_digest_serves_no_other_use(
    admin: AsyncClient, source: dict[str, str], more: dict[str, Any], message: str
) -> None:
    (task,) = await admin.apply(build_task("edited", SENT))
    new, edited = (build_task(name, SENT | source, **more) for name in ("new", "edited"))
    for call in (admin.submit(new), admin.replace_task(task.id, edited, yes=True)):
        with pytest.raises(ProblemError) as caught:
            await call
        assert message in str(caught.value.problem)


@pytest.mark.usefixtures("admin")
async def test_a_job_checks_the_code_again(host: RunningNode) -> None:
    """An import may skip the checks of a submit, and a file may change on the disk."""
    store = host.app.health.programs.code
    table = {"plugin": "python", **SENT}
    for forged, tenant in ((table | {"function": "feed.py:double"}, "default"), (table, "sales")):
        with pytest.raises(CollectError, match="another function or tenant"):
            store.read_task_code(forged, tenant)

    (file,) = (file for file in list_stored(host) if file.stem == SENT["code"])
    file.write_text(file.read_text().replace("RATE = 1", "RATE = 9"))
    with pytest.raises(CollectError, match="damaged"):
        store.read_task_code(table, "default")


async def test_no_task_reads_or_writes_the_code(host: RunningNode, admin: AsyncClient) -> None:
    stored = list_stored(host)
    reader = {"source": {"plugin": "jsonl", "path": f".first/code/{SENT['code']}.json"}, "sink": {"plugin": "discard"}}
    writer = {"source": {"plugin": "python", **SENT}, "sink": {"plugin": "sql", "url": "sqlite:.first/code/x.json"}}
    writer["sink"]["table"] = "rows"
    for task in (reader, writer):
        with pytest.raises(ProblemError, match="belongs to a node"):
            await admin.submit(task)
    assert list_stored(host) == stored


@pytest.mark.core
@pytest.mark.parametrize(
    "name",
    [
        "../x.py",
        "/tmp/x.py",
        "a/../../x.py",
        "a\\x.py",
        "x.pth",
        "x.py\n",
        "node/service.py",
        "collect_node.py",
        "os.py",
    ],
)
async def test_a_name_that_leaves_the_folder_or_hides_a_module_is_refused(admin: AsyncClient, name: str) -> None:
    with pytest.raises(ProblemError, match=r"within the folder|would hide"):
        await admin.send_code(replace(BUNDLE, files=BUNDLE.files | {name: ""}))


@pytest.mark.core
async def test_an_upload_is_checked_and_audited(admin: AsyncClient) -> None:
    largest = replace(BUNDLE, files={"feed.py": "#é\n" * (MAX_CODE_BYTES // 4)})
    with pytest.raises(ProblemError, match="the digest of this code is"):
        await admin.request("PUT", f"/v1/code/{SENT['code']}", list[str], json=largest)
    with pytest.raises(ProblemError, match="at most 1 MB"):
        await admin.send_code(replace(largest, files=largest.files | {"more.py": "1"}))
    with pytest.raises(ProblemError, match="isolated tenant"):
        await admin.send_code(replace(BUNDLE, tenant="guests"))

    text = json.dumps(asdict(largest), sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    digest = hashlib.sha256(text.encode()).hexdigest()
    assert await admin.request("PUT", f"/v1/code/{digest}", list[str], json=largest) == ["first"]
    log = await admin.read_audit_log(operation="send_code")
    assert [entry for entry in log.entries if digest in entry.on and entry.who and entry.status == 200]


def test_an_edit_during_a_run_mixes_no_versions(host: RunningNode, folder: Path, capsys: Capture) -> None:
    gate, begun = folder / "gate", folder / "begun"
    (folder / "feed.py").write_text(f"""
import pathlib, time
def read():
    for number in range(3):
        import rates
        yield dict(id=number, rate=rates.RATE)
        pathlib.Path({str(begun)!r}).touch()
        while not pathlib.Path({str(gate)!r}).exists():
            time.sleep(0.05)
""")
    run_cli(capsys, "task", "apply", write_task("busy"))
    run_cli(capsys, "run", "busy")
    try:
        block_until(begun.exists)
        (folder / "rates.py").write_text("RATE = 2")
        run_cli(capsys, "task", "apply", ".")
    finally:
        gate.touch()

    block_until(lambda: "ended: succeeded" in run_cli(capsys, "logs", "busy")[0])
    with closing(sqlite3.connect(host.root / "busy.db")) as db:
        assert db.execute("SELECT id, rate FROM rows ORDER BY id").fetchall() == [(0, 2), (1, 2), (2, 2)]


def test_a_retry_after_an_edit_mixes_no_versions(host: RunningNode, folder: Path, capsys: Capture) -> None:
    (folder / "feed.py").write_text("""
import rates
def read(state):
    for number in range(state.get("next", 0), 3):
        assert number < 2 or rates.RATE == 2
        yield dict(id=number, rate=rates.RATE)
        state["next"] = number + 1
        yield state
""")
    run_cli(capsys, "task", "apply", write_task("mended", retry={"attempts": 1}))
    run_cli(capsys, "run", "mended", "--wait", code=1)

    (folder / "rates.py").write_text("RATE = 2")
    run_cli(capsys, "task", "apply", ".")
    run_cli(capsys, "task", "retry", "mended")

    with Client(host.url) as client:
        block_until(lambda: client.get_task("mended").last_run == "succeeded")
    with closing(sqlite3.connect(host.root / "mended.db")) as db:
        assert db.execute("SELECT id, rate FROM rows ORDER BY id").fetchall() == [(0, 2), (1, 2), (2, 2)]


def test_an_edited_transform_reloads_a_plain_copy_without_a_question(
    host: RunningNode, folder: Path, capsys: Capture
) -> None:
    """The sink is inspected before the new code is sent."""
    with closing(sqlite3.connect(host.root / "shop.db")) as db:
        db.executescript("CREATE TABLE t (id integer PRIMARY KEY, rate integer); INSERT INTO t VALUES (1, 10)")
    task = build_task("copy", {"plugin": "sql", "url": "sqlite:shop.db", "table": "t"})
    task["transform"] = [{"plugin": "python", "function": "feed.py:double"}]
    (folder / "copy.json").write_text(json.dumps(task))
    for factor in (2, 3):
        (folder / "feed.py").write_text(FEED.replace("* 2", f"* {factor}"))
        run_cli(capsys, "task", "apply", ".")
        assert run_task(capsys, host, "copy") == [10 * factor]
