"""`make upgrade-test` and `make install-test`: the wheel of this tree, as an operator gets it.

PREVIOUS names the revision to upgrade from. The default is the latest tag of this major version before this
commit. If there is none, this tree stands in for it, and is upgraded to a copy with the next protocol and format.
The installation needs root, and the Debian packages `mmdebstrap` and `systemd-container`.
"""

import asyncio
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path

import duckdb
import psycopg
import pytest
from aiohttp import web

from collect_node.grouping import chunk_by_count
from node.features.backup.objects import generate_keys
from tests.docs.blocks import DEPLOY_PAGE, INSTALL_PAGES, read_blocks, read_commands
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.plugins.http_server import serve_api
from tests.scenarios.backlog import TASKS_PER_SUBMIT, Backlog, wait_for_limits
from tests.scenarios.continuity import EventsApi, Shop, ShopTasks, SlowCopies, TargetsTask, run_task, select_rows
from tests.scenarios.load import Load, check_nodes
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_cluster, fetch_task, submit_task, wait_for_end, wait_until
from tests.scenarios.new_features import API, NEW_FEATURES, OLD_FEATURES, PLAIN_TASK, PREVIOUS_VERSION, URL_SECRET
from tests.scenarios.versions import build_later_version
from tests.scenarios.worker_kills import HOLD, HOLD_COMMITS
from tests.tools.wheel import SOURCE, run_command

VERSION = tomllib.loads((SOURCE / "pyproject.toml").read_text())["project"]["version"]
GROWING = {
    "name": "growing", "mode": "incremental", "incremental": {"field": "n"},
    "source": {"plugin": "jsonl", "path": "growing.jsonl"}, "sink": {"plugin": "jsonl", "path": "growing"},
}  # fmt: skip
CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
FIRST_STEPS = """
collect-node --version
collect-node --no-mdns --http 127.0.0.1:0 --mesh 127.0.0.1:0 > node.log &
until grep -q ^http node.log; do kill -0 $!; sleep 1; done
collect submit examples/weather.toml --wait --url $(sed -n 's/^http *//p' node.log)
kill $!; wait $!
cat out/weather/*.jsonl | wc -l
"""
FIRST_HOST = """
export HOME=/root PATH=/opt/collect-node/bin:$PATH
collect-node --name first --http 127.0.0.1:8710 --mesh 127.0.0.1:8711 > /root/node.log 2>&1 &
until TOKEN=$(collect token join --url 127.0.0.1:8710 | grep -om1 'cm1-[^ ]*'); do kill -0 $!; sleep 1; done
"""
UNDER_SYSTEMD = """
systemctl restart collect-node
cp -r /etc/skel/work/examples /srv/collect
sudo -Hu collect /opt/collect-node/bin/collect submit /srv/collect/examples/weather.toml --wait
mkdir /etc/systemd/system/collect-node.service.d
printf '[Service]\\nWatchdogSec=10s\\n' > /etc/systemd/system/collect-node.service.d/short.conf
systemctl daemon-reload; systemctl restart collect-node; sleep 25
echo "while it runs: $(systemctl show -p NRestarts collect-node)"
systemctl kill --kill-whom=main --signal=STOP collect-node
until [ "$(systemctl show -p NRestarts --value collect-node)" = 1 ]; do sleep 1; done
until systemctl is-active collect-node; do sleep 1; done
echo "restarted after a hang"
"""


def build_wheel(source: Path, folder: Path) -> Path:
    run_command(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", folder, cwd=source)
    return next(folder.glob("*.whl"))


def install_wheel(source: Path, folder: Path) -> Path:
    """The `collect-node` of an environment with the wheel. It borrows the dependencies of this environment."""
    run_command(sys.executable, "-m", "venv", "--without-pip", folder, cwd=source)
    pip = (sys.executable, "-m", "pip", "--python", folder / "bin/python")
    run_command(*pip, "install", "--no-deps", build_wheel(source, folder), cwd=folder)
    (next(folder.glob("lib/*/site-packages")) / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "bin/collect-node"


def find_previous_release() -> str | None:
    pattern = f"v{VERSION.partition('.')[0]}.*"
    tags = run_command("git", "tag", "--merged", "HEAD^", "--sort=-version:refname", "--list", pattern, cwd=SOURCE)
    return os.environ.get("PREVIOUS") or next(iter(tags.split()), None)


def build_next_release(folder: Path) -> Path:
    """Copy this tree, and raise its protocol and its directory format."""
    tree = build_later_version(folder / "next")
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(SOURCE / name, tree)
    files = tree / "node/base/data_directory.py"
    constants = re.compile(r"^(FORMAT|FORMAT_PROTOCOL) = (\d+)$", re.MULTILINE)
    files.write_text(constants.sub(lambda match: f"{match[1]} = {int(match[2]) + 1}", files.read_text()))
    return tree


def unpack_release(revision: str, folder: Path) -> Path:
    run_command("git", "archive", "--output", folder / "previous.zip", revision, cwd=SOURCE)
    shutil.unpack_archive(folder / "previous.zip", folder / "previous")
    return folder / "previous"


async def run_collect(node: Node, line: str, program: Path | None = None) -> str:
    """Run `collect` in the same version as `program`, by default that of the node."""
    program = (program or node.program).with_name("collect")
    return await asyncio.to_thread(run_command, program, *line.split(), "--url", node.url, cwd=Path.cwd())


async def grow_source(mesh: Mesh, rows: int) -> None:
    """The source gets more rows, and the sink must then have each of them once."""
    lines = [f'{{"n":{n}}}' for n in range(rows)]
    (mesh.root / "growing.jsonl").write_text("\n".join([*lines, ""]))
    await submit_task(mesh.nodes[0], GROWING)

    async def is_published() -> bool:
        published_lines = [line for part in mesh.root.glob("growing/*.jsonl") for line in part.read_text().split()]
        return sorted(published_lines) == sorted(lines)

    await wait_until(is_published, f"{rows} rows", 180, 0.5)
    for node in mesh.nodes:
        assert (await wait_for_end(node, "growing")).state == "succeeded"


async def replace_program(mesh: Mesh, node: Node, program: Path) -> None:
    node.send_signal(signal.SIGTERM)
    assert await node.wait_for_exit() == 0
    node.program = program
    await node.start()
    await mesh.wait_until_ready()
    print({member.name: member.version for member in (await fetch_cluster(node)).nodes})


def read_format(node: Node) -> str:
    return (node.data / "format").read_text().splitlines()[0]


async def finish_upgrade(mesh: Mesh, last: Node, program: Path) -> None:
    old_format = read_format(last)
    await replace_program(mesh, last, program)

    async def has_finished_upgrade() -> bool:
        return all(read_format(node) != old_format for node in mesh.nodes)

    await wait_until(has_finished_upgrade, "all nodes have raised their format")


async def check_other_clients(first: Node, second: Node) -> None:
    """The `collect` of each node's version works with the other node."""
    for node, other in ((first, second), (second, first)):
        for line in ("cluster", "show mirror", "run nightly --wait"):
            await run_collect(node, line, other.program)


async def check_old_node_cannot_join(mesh: Mesh, program: Path) -> None:
    """A node of the previous release stops when it meets the upgraded mesh, and does not hold the mesh back."""
    late = Node("late", mesh.folder, mesh.config, mesh.nodes[0].place)
    late.program = program
    code, output = await late.start_and_fail("--join", mesh.token)
    print(output)
    assert code != 0
    assert "no common protocol with the mesh" in output


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The `collect-node` of the previous release, and that of this tree."""
    folder = tmp_path_factory.mktemp("programs")
    if revision := find_previous_release():
        return install_wheel(unpack_release(revision, folder), folder / "old"), install_wheel(SOURCE, folder / "new")
    return install_wheel(SOURCE, folder / "old"), install_wheel(build_next_release(folder), folder / "new")


async def test_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, programs: tuple[Path, Path], postgresql_logical: str
) -> None:
    """One node after the other, under load, with an encrypted state and a backup.

    On the way, one node goes back, and the last old one is restarted. The tasks of the shop load no row again.
    """
    old, new = programs
    monkeypatch.chdir(tmp_path)
    mesh, keys = Mesh(tmp_path, place=lambda _: NodeSetup(flags=())), generate_keys()
    (tmp_path / "backup").mkdir()
    (tmp_path / "key").write_text(keys.identity)
    mesh.config.write_text(
        f'{mesh.config.read_text()}[backup]\nurl = "{tmp_path}/backup"\nrecipients = ["{keys.recipient}"]\n'
        f'[encryption]\nkey = "file:{tmp_path}/key"\nstate = true\n'
        '[network]\nallow = ["127.0.0.1"]\n'
    )
    a, b, c = mesh.nodes
    a.program = b.program = c.program = old
    async with mesh:
        await run_collect(a, "tenant create sales")
        (tmp_path / "token").write_text(await run_collect(a, "access create anna --role admin --tenant sales"))
        await grow_source(mesh, 5)
        tasks = ShopTasks(postgresql_logical, a, pinned_to=b)
        await tasks.start()
        old_format = read_format(a)
        async with Load(mesh, random.Random(1), seconds=90, every=8, strict=True) as load:
            for step, (node, program) in enumerate([(a, new), (b, new), (b, old), (b, new), (c, old), (c, new)], 1):
                await replace_program(mesh, node, program)
                await grow_source(mesh, 10 * step)
                await tasks.check_progress()
                if step == 1:
                    await check_other_clients(a, c)
        await tasks.finish()
        await load.check()
        assert {member.version for member in (await fetch_cluster(a)).nodes} == {VERSION}
        for line in (
            "list --token-file token",
            "cluster verify",
            "access audit verify",
            "backup drill",
            "backup restore backup --identity key --plan",
        ):
            print(await run_collect(a, line))
        if read_format(a) != old_format:
            await check_old_node_cannot_join(mesh, old)
            await a.kill()
            a.program = old
            print(output := (await a.start_and_fail())[1])
            assert f"start {VERSION} or later" in output


@pytest.fixture
async def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, programs: tuple[Path, Path]) -> AsyncIterator[Mesh]:
    """Two nodes of the previous release. Each has its own folder for the root `own`."""
    monkeypatch.chdir(tmp_path)
    mesh = Mesh(tmp_path, "ab")
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n')
    for node in mesh.nodes:
        own = tmp_path / f"own-{node.name}"
        own.mkdir()
        node.use_setup(NodeSetup(["env", f"COLLECT_ROOTS__OWN__PATH={own}"], flags=("--accept-code",)))
        node.program = programs[0]
    async with mesh:
        yield mesh
        check_nodes(mesh.nodes)


@pytest.fixture
async def api(postgresql_logical: str) -> AsyncIterator[EventsApi]:
    events = EventsApi(postgresql_logical)
    async with events.serve():
        yield events


async def test_upgrade_of_apis_and_targets(
    pair: Mesh, programs: tuple[Path, Path], api: EventsApi, postgresql_logical: str
) -> None:
    """Tasks keep their rows, cursors and column types, whichever version has begun them and whichever continues."""
    old, new = programs
    a, b = pair.nodes
    targets = TargetsTask(postgresql_logical, pinned_to=b)
    await targets.check_progress()
    with api.expect_progress():
        await run_task(b, api.build_spec("begun-by-old", pinned_to=b))

    later = EventsApi(postgresql_logical)
    async with later.serve():
        for node, program in [(b, new), (b, old), (b, new), (a, new)]:
            await replace_program(pair, node, program)
            await targets.check_progress()
            with api.expect_progress(), later.expect_progress():
                await run_task(b, api.build_spec("begun-by-old", pinned_to=b))
                await run_task(b, later.build_spec("begun-by-new", pinned_to=b))


async def test_upgrade_unlocks_new_features(tmp_path: Path, pair: Mesh, programs: tuple[Path, Path]) -> None:
    """Beside a node of the previous release, neither a new task nor an edit can use a feature that it would misread."""
    a, b = pair.nodes
    # Without a previous release, this tree stands in for it, and may still have its version number.
    if not find_previous_release() or (await fetch_cluster(a)).nodes[0].version != PREVIOUS_VERSION:
        pytest.skip(f"these features are new only to version {PREVIOUS_VERSION}")

    commands = []
    for number, feature in enumerate(NEW_FEATURES):
        earlier = feature.build_earlier_task() | {"name": f"edited-{number}"}
        if earlier.get("schedule") == "manual":  # its API does not exist, so it must not run
            await submit_task(a, earlier)
        else:
            await run_task(a, earlier)
        ways = {f"new-{number}": "submit", f"edited-{number}": "task apply --yes"}
        for name, command in ways.items():
            (tmp_path / f"{name}.json").write_text(json.dumps({"name": name, **PLAIN_TASK, **feature.settings}))
            commands.append((f"{command} {name}.json", feature.pointer))

    await replace_program(pair, a, programs[1])
    await run_task(a, PLAIN_TASK | {"name": "plain"})
    await run_collect(a, "connections add office socks5://127.0.0.1:9")
    for number, settings in enumerate([*OLD_FEATURES, {"source": API | {"proxy": "office"}}]):
        await submit_task(a, PLAIN_TASK | {"name": f"old-{number}"} | settings)
    async with a.open_client() as client:
        await client.submit(PLAIN_TASK | {"name": "delayed"}, delay="1d")
        await client.store_secret(URL_SECRET, API["url"])
    for line, pointer in commands:
        refusal = rf"{pointer}: .* needs this version on all nodes\s+remedy: upgrade {b.name}\b"
        with pytest.raises(AssertionError, match=refusal):
            await run_collect(a, line)

    await finish_upgrade(pair, b, programs[1])
    for line, _ in commands:
        await run_collect(a, line)


async def test_upgrade_with_delayed_tasks(pair: Mesh, programs: tuple[Path, Path]) -> None:
    """A node of the previous release stores a delayed task, recognises its repeat, and knows when to start it."""
    a, b = pair.nodes
    await replace_program(pair, a, programs[1])
    async with a.open_client() as newer, b.open_client() as older:
        for number in range(8):  # so that each node is the first replica of some
            [task] = await newer.submit(PLAIN_TASK, key=f"later-{number}", delay="1d", durability=2)
            [repeated] = await newer.submit(PLAIN_TASK, key=f"later-{number}", delay="1d")
            stored = await older.get_task(task.id)
            assert (repeated.id, repeated.spec) == (task.id, task.spec)
            assert (stored.state, stored.next_run_at) == ("pending", task.spec["schedule"])


async def test_upgrade_with_batches_of_functions(
    tmp_path: Path, pair: Mesh, programs: tuple[Path, Path], postgresql_logical: str
) -> None:
    """Both versions append to one table, also after a node has gone back. Each row is stored once."""
    old, new = programs
    a, b = pair.nodes
    url = ScratchDatabase(postgresql_logical).url
    sink = {"plugin": "sql", "url": url, "table": "numbers", "mode": "append"}
    source = {"plugin": "python", "function": "rows.py:read"}
    (tmp_path / "rows.py").write_text("def read(config):\n    yield config\n")

    for step, (node, program) in enumerate([(a, new), (a, old), (a, new), (b, new)]):
        await replace_program(pair, node, program)
        numbers = range(150 * step, 150 * (step + 1))
        lines = [json.dumps({"source": source | {"config": {"id": n}}, "sink": sink}) for n in numbers]
        (tmp_path / "tasks.jsonl").write_text("\n".join(lines))
        await run_collect(a, "submit --bulk tasks.jsonl --wait", new)
        with psycopg.connect(url) as db:
            assert [n for (n,) in db.execute("SELECT id FROM numbers ORDER BY id")] == list(range(numbers.stop))


@pytest.mark.parametrize("kind", ["postgresql", "folder"])
async def test_upgrade_of_a_half_finished_batch(
    pair: Mesh, programs: tuple[Path, Path], postgresql_logical: str, kind: str
) -> None:
    """The previous release begins a batch that appends without a key. Both versions go on, and each row is stored once.

    The batch is slowed down while a node restarts, so that each step has tasks left.
    """
    old, new = programs
    a, b = pair.nodes
    tasks = 600
    tasks_per_step = 60
    database = ScratchDatabase(postgresql_logical)
    sink = {"plugin": "sql", "url": database.url, "table": "items", "mode": "append"}
    if kind == "folder":
        sink = {"plugin": "parquet", "path": "items", "mode": "append"}
    fetched = set[int]()

    async def answer_request(request: web.Request) -> web.Response:
        fetched.add(number := int(request.query["n"]))
        return web.json_response([{"n": number}])

    async def set_rate(rate: str) -> None:
        async with a.open_client() as owner:
            await owner.change_settings({"rates.api": rate})

    async def run_some_tasks() -> None:
        goal = len(fetched) + tasks_per_step

        async def has_reached_goal() -> bool:
            return len(fetched) >= goal

        await set_rate("20/s")
        await wait_until(has_reached_goal, f"{goal} tasks have fetched their row", 180)
        await set_rate("1/s")

    async with serve_api() as api:
        api.handler = answer_request
        await set_rate("1/s")
        sources = ({"plugin": "http", "url": api.build_url(f"/items?n={n}")} for n in range(tasks))
        lines = [json.dumps({"source": source, "sink": sink, "limits": {"rate_key": "api"}}) for source in sources]
        async with a.open_client() as owner:
            for part in chunk_by_count(lines, TASKS_PER_SUBMIT):
                assert not (await owner.submit_bulk("\n".join(part).encode(), batch="items")).rejected

        for node, program in [(a, new), (a, old), (a, new)]:
            await run_some_tasks()
            await replace_program(pair, node, program)
        await run_some_tasks()
        await finish_upgrade(pair, b, new)
        assert len(fetched) < tasks

        await set_rate("200/s")
        async with a.open_client() as owner:
            assert (await owner.wait_for_batch("items", timeout=300)).tasks == {"succeeded": tasks}

    if kind == "folder":
        stored = [n for (n,) in duckdb.execute(f"SELECT n FROM '{pair.root}/items/*.parquet'").fetchall()]
    else:
        stored = [row["n"] for row in database.fetch_rows("SELECT n FROM items")]
    assert sorted(stored) == list(range(tasks))


async def test_upgrade_recognises_the_commits_of_single_tasks(
    pair: Mesh, programs: tuple[Path, Path], postgresql_logical: str
) -> None:
    """A node is killed while its COMMIT completes, and returns in the other version. It must not append again."""
    old, new = programs
    a, b = pair.nodes
    base = ScratchDatabase(postgresql_logical)
    numbers = itertools.count()

    async def submit_item() -> str:
        source = {"plugin": "http", "url": items.build_url(f"/{next(numbers)}")}
        sink = {"plugin": "sql", "url": base.url, "table": "items", "mode": "append"}
        return (await submit_task(a, {"source": source, "sink": sink, "placement": {"nodes": [b.name]}})).id

    async def lose_report(next_program: Path) -> None:
        async def list_commits() -> list[dict[str, int]]:
            return base.fetch_rows("SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")

        for _ in range(2):  # so the table exists, and has its first receipt
            assert (await wait_for_end(a, await submit_item())).state == "succeeded"
        base.run("DROP TRIGGER IF EXISTS hold ON _collect._collect_identities", HOLD_COMMITS)
        with connect_session(base.url) as session:
            session.run("SELECT pg_advisory_lock(1)")
            task = await submit_item()
            await wait_until(list_commits, "the commit waits")
            b.send_signal(signal.SIGKILL, workers=True)
            await b.wait_for_exit()
        b.program = next_program
        await b.start()
        assert (await wait_for_end(a, task)).state == "succeeded"

    def count_short_receipts() -> int:
        return len(base.fetch_rows("SELECT task FROM _collect._collect_identities WHERE identity LIKE '~%'"))

    async def answer_item(request: web.Request) -> web.Response:
        return web.json_response({"id": int(request.path[1:])})

    base.run(HOLD)
    async with serve_api() as items:
        items.handler = answer_item
        for program in (new, old, new):
            await lose_report(program)

        await finish_upgrade(pair, a, new)
        await lose_report(new)
    assert count_short_receipts() > 0
    assert base.fetch_rows("SELECT id FROM items ORDER BY id") == [{"id": number} for number in range(next(numbers))]


async def test_upgrade_keeps_pauses(pair: Mesh, programs: tuple[Path, Path]) -> None:
    """A tenant's pause reaches both versions, and outlasts the upgrade. So does that of a batch."""
    a, b = pair.nodes
    tasks = [await submit_task(b, PLAIN_TASK | {"tenant": "sales", "schedule": "0 0 1 1 *"}) for _ in range(12)]

    async def wait_for_state(state: str) -> None:
        async def has_state() -> bool:
            return {(await fetch_task(node, task.id)).state for node in pair.nodes for task in tasks} == {state}

        await wait_until(has_state, f"both nodes see that all tasks are {state}")

    async with b.open_client() as old:
        await old.control_tenant("sales", "pause")
    await replace_program(pair, a, programs[1])
    await wait_for_state("paused")

    async def has_shared_slots() -> bool:
        return len({(await fetch_task(a, task.id)).steward for task in tasks}) == 2

    async with a.open_client() as new:
        await new.control_tenant("sales", "resume")
        await wait_for_state("scheduled")
        await wait_until(has_shared_slots, "each version stewards some of the tasks")

        later = PLAIN_TASK | {"schedule": "2099-01-01T00:00Z"}
        await new.submit_bulk(json.dumps(later).encode(), batch="pages")
        assert await new.control_tasks("pause", batch="pages") == 1
        await wait_for_state("scheduled")

        await run_collect(a, "task prioritize 9 --tenant sales --yes")
        assert {(await fetch_task(a, task.id)).priority for task in tasks} == {9}

        warnings: list[str] = []
        await new.control_tenant("sales", "pause", on_warning=warnings.append)
        assert not warnings
        await wait_for_state("paused")

    await finish_upgrade(pair, b, programs[1])
    await wait_for_state("paused")
    async with b.open_client() as upgraded:
        await upgraded.control_tenant("sales", "resume")
        assert [task.state for task in (await upgraded.list_tasks(batch="pages")).items] == ["paused"]
    await wait_for_state("scheduled")


async def pause_backlog(backlog: Backlog, node: Node) -> None:
    """Pause the tenant, and wait until its tasks have left their places."""
    async with node.open_client() as owner:
        await owner.control_tenant(backlog.tenant, "pause")
        await backlog.wait_for_states("paused", "succeeded")

        async def is_idle() -> bool:
            return not any(use.used for use in await owner.list_resources() if use.resource == "shards")

        await wait_until(is_idle, "no shard runs")


async def test_upgrade_with_backlogs(tmp_path: Path, programs: tuple[Path, Path], postgresql_logical: str) -> None:
    """A shared rate holds, whichever version grants it and whichever asks. A paused tenant fetches nothing."""
    old, new = programs
    rate = 10
    mesh = Mesh(tmp_path, place=lambda _: NodeSetup(flags=()))
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    for node in mesh.nodes:
        node.program = old
    active, paused = Backlog(mesh, "shop", postgresql_logical), Backlog(mesh, "sales", postgresql_logical)

    async with mesh, active.serve(f"{rate}/s"), paused.serve("1/h"):
        await paused.fill()
        await pause_backlog(paused, mesh.nodes[0])
        requests_before_pause = len(paused.arrivals)
        await paused.set_rate("100/s")  # from now on, only the pause holds it back

        # A key in use stays with its coordinator. When that node stops, the key goes to the best ranked of the others.
        coordinator = await active.check_progress()
        first, last = (node for node in active.rank_nodes() if node is not coordinator)
        await replace_program(mesh, first, new)
        assert (await active.check_progress()).program == old, "an old coordinator serves a new node"
        await replace_program(mesh, coordinator, new)
        assert (await active.check_progress()).program == new, "a new coordinator serves an old node"
        await finish_upgrade(mesh, last, new)
        await active.check_progress()

        await active.check_rows()
        active.check_rate(rate)
        assert len(paused.arrivals) == requests_before_pause

        async with first.open_client() as owner:
            await owner.control_tenant(paused.tenant, "resume")
        await paused.check_rows()
        check_nodes(mesh.nodes)


async def test_upgrade_with_a_rate_in_two_regions(
    tmp_path: Path, programs: tuple[Path, Path], postgresql_logical: str
) -> None:
    """A shared rate holds while each region is upgraded. Afterwards a region keeps its share without the other."""
    old, new = programs
    rate = 10
    mesh = Mesh(tmp_path, ("eu", "us"), place=lambda name: NodeSetup(flags=("--region", name)))
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    eu, us = mesh.nodes
    eu.program = us.program = old
    backlog = Backlog(mesh, "shop", postgresql_logical, regions=("eu", "us"))

    async with mesh, backlog.serve(f"{rate}/s"):
        await backlog.fill()
        await backlog.wait_for_requests(us)
        await replace_program(mesh, us, new)
        await backlog.wait_for_requests(eu, us)
        await finish_upgrade(mesh, eu, new)
        await backlog.wait_for_requests(eu, us)

        await backlog.fill()
        us.send_signal(signal.SIGSTOP, workers=True)
        await wait_for_limits(eu, {"rate": rate / 2})
        await backlog.wait_for_requests(eu, fills=False)
        us.send_signal(signal.SIGCONT, workers=True)
        await wait_for_limits(eu, {"rate": rate})

        await backlog.check_rows()
        backlog.check_rate(rate)


async def test_upgrade_during_sql_runs(pair: Mesh, programs: tuple[Path, Path], postgresql_logical: str) -> None:
    """Each version resumes and publishes the shards that the other has planned and partly committed."""
    old, new = programs
    a, b = pair.nodes
    copies = SlowCopies(postgresql_logical, a, pinned_to=b)
    for program in (new, old):
        async with copies.keep_running():
            await replace_program(pair, b, program)


async def test_upgrade_with_concurrent_changes(pair: Mesh, programs: tuple[Path, Path]) -> None:
    """Both versions apply what the new one has merged."""
    old, new = programs
    a, b = pair.nodes
    new_files = ("conflicts", "secret-history", "token-history")
    async with a.open_client() as client:
        await client.create_tenant("sales", {"networks": ["10.1.0.0/16"], "tasks": 1})
        await client.store_secret("KEY", "made-up-old")
    await replace_program(pair, b, new)

    # Each node makes its changes while the other is down.
    await a.kill()
    async with b.open_client() as client:
        await client.update_tenant("sales", {"networks": [], "tasks": 2})
    await b.kill()
    await a.start()
    async with a.open_client() as client:
        await client.update_tenant("sales", {"weight": 3})
        await client.update_tenant("sales", {"tasks": 4})
    await b.start()

    async def has_merged() -> bool:
        for node in pair.nodes:
            async with node.open_client() as client:
                policy = (await client.get_tenant("sales")).policy
            if (policy.networks, policy.weight, policy.tasks) != ((), 3, 4):
                return False
        async with b.open_client() as client:
            return [conflict.lost.value for conflict in await client.list_conflicts()] == [{"tasks": 2}]

    await wait_until(has_merged, "both versions have the merged tenant", every=0.5)
    async with b.open_client() as client:
        await client.store_secret("KEY", "made-up-new")
        await client.delete_secret("KEY")
    assert "(merge)" in await run_collect(a, "config history")

    await replace_program(pair, b, old)
    async with b.open_client() as client:
        assert not (await client.get_tenant("sales")).policy.networks
        await client.store_secret("KEY", "made-up-again")
    await replace_program(pair, b, new)
    await finish_upgrade(pair, a, new)

    async def has_saved() -> bool:
        return await has_merged() and all((b.data / name).exists() for name in new_files)

    await wait_until(has_saved, "the conflict is on the disk", every=0.5)
    async with a.open_client() as client:
        assert [secret.name for secret in await client.list_secrets()] == ["KEY"]


@pytest.mark.parametrize("keeps_state", [True, False])
async def test_upgrade_of_a_command_for_an_api(
    tmp_path: Path, programs: tuple[Path, Path], api: EventsApi, *, keeps_state: bool
) -> None:
    options = ["--set=source.records=results", "--set=source.next=next", "--set=source.params.since={since}"]
    arguments = ["copy", api.url, api.sink.url, "--incremental", "at", "--key", "id", *options]
    for call, program in enumerate(programs):
        state = tmp_path / ("state" if keeps_state else f"state-{call}")
        command: list[str | Path] = [program.with_name("collect"), *arguments]
        with api.expect_progress():
            await asyncio.to_thread(run_command, *command, cwd=tmp_path, XDG_STATE_HOME=str(state))


def test_upgrade_of_on_delete(tmp_path: Path, programs: tuple[Path, Path], postgresql_logical: str) -> None:
    """Version 3.1.0 accepts `on_delete` with a cursor, but keeps the rows. After its run, they go or are reported."""
    old, new = (program.with_name("collect") for program in programs)
    shop = Shop(postgresql_logical)
    sink = ScratchDatabase(postgresql_logical).url
    arguments = ["copy", shop.url, sink, "--table=orders", "--incremental=version", "--write-mode=upsert"]
    arguments += ["--set=sink.on_delete=delete", "--output=json"]

    for call, program in enumerate((new, old, new)):
        shop.run("DELETE FROM orders WHERE id % 100 = 50")  # the previous call has written it
        shop.add_rows()
        output = run_command(program, *arguments, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path / f"state-{call}"))
    if remedy := re.search(r"--set expect.dismiss=\S+", output):
        output = run_command(new, *arguments, *remedy[0].split(), cwd=tmp_path, XDG_STATE_HOME=str(tmp_path / "state"))
    assert select_rows(sink, "orders") == select_rows(shop.url, "orders"), output


@pytest.mark.parametrize(
    ("sink", "tables", "goes_back"),
    [
        ("postgresql", ["orders"], False),
        ("postgresql", Shop.TABLES, True),
        ("lake/", Shop.TABLES, False),
        ("copy.db", ["orders"], True),
        ("copy.duckdb", Shop.TABLES, False),
    ],
)
def test_upgrade_of_a_command(
    tmp_path: Path,
    programs: tuple[Path, Path],
    postgresql_logical: str,
    sink: str,
    tables: list[str],
    *,
    goes_back: bool,
) -> None:
    """An incremental `collect copy` continues: it does not see a change behind its cursor, and keeps its files."""
    old, new = (program.with_name("collect") for program in programs)
    shop = Shop(postgresql_logical)
    target = ScratchDatabase(postgresql_logical).url if sink == "postgresql" else f"{tmp_path}/{sink}"
    arguments = ["copy", shop.url, target, "--incremental", "version", *(f"--table={table}" for table in tables)]
    for call, program in enumerate((old, new, old, new, new) if goes_back else (old, new)):
        files = set(tmp_path.glob("lake/*/*.parquet"))
        shop.add_rows()
        shop.set_first_email("loaded again" if call else "first")
        run_command(program, *arguments, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path / "state"))
        shop.set_first_email("first")
        assert files <= set(tmp_path.glob("lake/*/*.parquet"))
        for table in tables:
            assert select_rows(target, table) == select_rows(shop.url, table)


@pytest.fixture(scope="module")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Debian with pipx and systemd, whose user `ada` may use sudo."""
    tree = create_debian(tmp_path_factory.mktemp("install") / "debian", "pipx,sudo,systemd")
    (tree / "etc/sudoers.d/ada").write_text("ada ALL=NOPASSWD: ALL\n")
    return tree


def create_debian(tree: Path, packages: str) -> Path:
    """Install a minimal Debian with these packages. Its user `ada` has this repository and its wheel in `work`."""
    subprocess.run(["mmdebstrap", "--variant=minbase", f"--include={packages}", "bookworm", tree], check=True)
    for name in (CA_BUNDLE, "/etc/hosts"):  # it reaches the packages as this host does
        shutil.copy(name, f"{tree}{name}")
    build_wheel(SOURCE, work := tree / "etc/skel/work")
    run_command("cp", "--parents", *run_command("git", "ls-files", cwd=SOURCE).splitlines(), work, cwd=SOURCE)
    run_in_terminal(tree, "root", "useradd --create-home --shell /bin/bash ada")
    return tree


def run_in_terminal(debian: Path, user: str, *lines: str) -> str:
    """What the lines print in a new terminal. Each must succeed."""
    inside = ["unshare", "--pid", "--kill-child", "--mount-proc", f"--root={debian}"]
    script = "\n".join([f"set -ex; export PIP_CERT={CA_BUNDLE}", *lines])
    print(output := subprocess.check_output([*inside, "su", "-", user, "-c", script], text=True, timeout=1200))
    return output


def test_install_with_pipx(debian: Path) -> None:
    run_in_terminal(debian, "ada", "cd work", *read_commands(INSTALL_PAGES[0]))
    output = run_in_terminal(debian, "ada", "cd work", FIRST_STEPS)
    assert VERSION in output
    assert output.split()[-1] == "26115"


def test_install_from_a_clone_with_plugins(debian: Path) -> None:
    lines = [line for page in INSTALL_PAGES[1:] for line in ("cd ~/work", *read_commands(page))]
    assert "1 passed" in run_in_terminal(debian, "ada", *lines)


def test_install_by_the_two_commands_of_the_readme(tmp_path: Path) -> None:
    """The host has only the README's packages. Like many containers, it lacks libpq, a machine id and time zones."""
    tree = create_debian(tmp_path / "debian", "python3-venv,make,ca-certificates")
    shutil.rmtree(tree / "usr/share/zoneinfo")
    assert "demo passed" in run_in_terminal(tree, "ada", "cd work", "make demo", "make test")


def test_install_under_systemd(debian: Path) -> None:
    """The tree boots in a network of its own. The unit joins a mesh, restarts, and runs a task."""
    install, *start = read_blocks(DEPLOY_PAGE, "sh", "systemd")
    run_in_terminal(debian, "root", "cd /etc/skel/work", install)
    steps = ["exec > /said 2>&1; cd /mnt", FIRST_HOST, *start, UNDER_SYSTEMD]
    (debian / "steps").write_text("".join(steps).replace("cm1-…", "$TOKEN"))
    boot = [
        "systemd-nspawn",
        "--boot",
        "--private-network",
        "--register=no",
        "--keep-unit",
        "--console=passive",
    ]
    subprocess.run(["timeout", "600", *boot, "-D", debian, 'systemd.run="/bin/sh -e /steps"'], check=False)
    print(output := (debian / "said").read_text())
    assert re.search(r"first +alive", output)
    assert re.search(r"succeeded +100% +26,115 rows", output)
    assert "while it runs: NRestarts=0" in output
    assert "restarted after a hang" in output
