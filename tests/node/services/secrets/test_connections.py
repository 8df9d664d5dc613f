"""Named connections on a real node that allows no private address, with real servers."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionChange, ConnectionSpec
from collect_node.schema.tasks import Task
from tests.node.running import RunningNode
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import wait_until
from tests.support.connections import DISCARD, PASSWORD, create_shop, describe, execute_sql, node, owner, run_once

__all__ = ["node", "owner"]


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("made_up_servers")]
TOKEN = "token-of-the-crm"
ORDERS = {"table": "orders"}


async def run_again(client: AsyncClient, task: Task, **options: Any) -> Task:
    started = await client.request("POST", f"/v1/tasks/{task.id}/run?yes=true", Task, json=options)

    async def find_end() -> Task | None:
        now = await client.get_task(started.id)
        return (
            now if now.run and task.run and now.run.id != task.run.id and now.state in ("succeeded", "failed") else None
        )

    return await wait_until(find_end, "the run has ended")


def read_ids(path: Path) -> list[int]:
    with closing(sqlite3.connect(path)) as db:
        return [row[0] for row in db.execute("SELECT id FROM orders ORDER BY id")]


async def test_the_grant_is_for_the_connection_alone(owner: AsyncClient, node: RunningNode, postgresql: str) -> None:
    url = await create_shop(postgresql, "granted", 1)
    await owner.add_connection("shop", ConnectionSpec(url=url, password="the wrong password"))
    with pytest.raises(ProblemError, match="password") as refusal:
        await owner.test_connection("shop")
    assert "the wrong password" not in str(refusal.value)
    await owner.add_connection("shop", ConnectionSpec(url=url, password=PASSWORD))
    assert [(at.name, at.key) for at in (await owner.test_connection("shop", streams=True)).streams] == [
        ("orders", ["id"])
    ]

    await owner.add_connection("copy", "sqlite:///granted.db")
    task = await run_once(owner, {"connection": "shop", **ORDERS}, {"connection": "copy", **ORDERS})
    assert task.state == "succeeded", describe(task)
    assert read_ids(node.root / "granted.db") == [1, 2, 3, 4, 5]

    await owner.store_secret("SAME", PASSWORD)  # neither the grant nor the pooled connection is shared
    assert "loopback" in describe(
        await run_once(owner, {**ORDERS, "plugin": "sql", "url": url, "password": {"secret": "SAME"}})
    )
    await owner.add_connection("denied", url.replace("127.0.0.1", "127.0.0.9"))
    with pytest.raises(ProblemError, match="denied"):
        await owner.test_connection("denied")

    shown = [await owner.list_connections(), await owner.list_secrets(), await owner.read_audit_log(), task]
    assert PASSWORD not in msgspec.json.encode(shown).decode()
    for file in node.app.config.node.data_dir.rglob("*"):
        assert not file.is_file() or PASSWORD.encode() not in file.read_bytes(), file


async def test_a_cursor_is_not_used_for_another_database(
    owner: AsyncClient, node: RunningNode, postgresql: str
) -> None:
    old, new = await create_shop(postgresql, "old_shop", 100), await create_shop(postgresql, "new_shop", 1)
    await owner.add_connection("moving", ConnectionSpec(url=old, password=PASSWORD))
    source, by_id = {"connection": "moving", "table": "orders"}, {"mode": "incremental", "incremental": {"field": "id"}}
    task = await run_once(owner, source, {"plugin": "sql", "path": "cursor.db", "table": "orders"}, **by_id)
    full = await run_once(owner, source, {"plugin": "sql", "path": "full.db", "table": "orders"})

    await owner.add_connection("moving", old.replace("locked@", "postgres@") + "?sslmode=disable")
    assert (task := await run_again(owner, task)).state == "succeeded", describe(task)
    await owner.add_connection("moving", old.replace("locked@127.0.0.1", "postgres@localhost"), same_database=True)
    assert (task := await run_again(owner, task)).state == "succeeded", describe(task)

    await owner.add_connection("moving", ConnectionSpec(url=new, password=PASSWORD))
    assert (task := await run_again(owner, task)).state == "failed"
    assert "--full-refresh" in describe(task)
    assert read_ids(node.root / "cursor.db") == [100, 101, 102, 103, 104]
    assert (task := await run_again(owner, task, full_refresh=True)).state == "succeeded", describe(task)
    assert (await run_again(owner, full)).state == "succeeded"
    assert read_ids(node.root / "cursor.db") == read_ids(node.root / "full.db") == [1, 2, 3, 4, 5]


async def test_sql_steps_need_the_permission_of_the_connection(owner: AsyncClient, postgresql: str) -> None:
    await execute_sql(postgresql, "CREATE DATABASE with_steps")
    url, rows, sink = f"{postgresql}/with_steps", {"plugin": "bench", "records": 3}, {"connection": "dwh", **ORDERS}
    steps = [
        {"sql": "CREATE SCHEMA IF NOT EXISTS marts; CREATE TABLE IF NOT EXISTS marts.done ()"},
        {"sql": "-- nothing"},
    ]
    await owner.add_connection("dwh", url)
    with pytest.raises(ProblemError, match="--allow-sql"):
        await run_once(owner, rows, sink, steps=steps)
    await owner.add_connection("dwh", ConnectionSpec(url=url, allow_sql=True))
    assert (task := await run_once(owner, rows, sink, steps=steps)).state == "succeeded", describe(task)
    assert [at.name for at in (await owner.test_connection("dwh", streams=True, schema="marts")).streams] == ["done"]
    await owner.add_connection("dwh", url)
    assert "--allow-sql" in describe(await run_again(owner, task))


async def test_a_connection_in_use_is_not_removed(owner: AsyncClient) -> None:
    await owner.add_connection("used", "postgresql://me@db.example.org/shop")
    spec = {"name": "yearly", "schedule": "0 0 1 1 *", "source": {"connection": "used", **ORDERS}, "sink": DISCARD}
    await owner.request("POST", "/v1/tasks", Task, json=spec)
    with pytest.raises(ProblemError, match="yearly"):
        await owner.remove_connection("used")
    assert "yearly" in (await owner.remove_connection("used", force=True)).warnings[0]
    assert "used" not in [info.name for info in await owner.list_connections()]


async def test_a_task_waits_for_its_connection_and_can_be_submitted_again(owner: AsyncClient, redis: str) -> None:
    await owner.add_connection("again", f"{redis}/4")
    spec = {"name": "again", "schedule": "0 0 1 1 *", "source": {"connection": "again"}, "sink": DISCARD}
    task = await owner.request("POST", "/v1/tasks", Task, json=spec)
    await owner.remove_connection("again", force=True)
    await owner.request("POST", f"/v1/tasks/{task.id}/run", Task, json={})
    assert not (await owner.add_connection("again", f"{redis}/4?socket_timeout=9")).warnings

    async def find_outcome() -> str | None:
        return (await owner.get_task(task.id)).last_run

    assert await wait_until(find_outcome, "the run has ended") == "succeeded"
    assert (await owner.request("POST", "/v1/tasks", Task, json=spec)).id == task.id


async def test_a_tenant_stays_within_its_networks(owner: AsyncClient, node: RunningNode, postgresql: str) -> None:
    spec = ConnectionSpec(url=await create_shop(postgresql, "of_sales", 1), password=PASSWORD, allow_sql=True)
    await owner.add_connection("others", spec)
    await owner.add_connection("shop", spec, tenant="sales")
    async with AsyncClient([node.url], await create_tenant(owner, "sales")) as admin:
        assert [info.name for info in await admin.list_connections()] == ["shop"]
        assert (await run_once(admin, {"connection": "shop", **ORDERS})).state == "succeeded"
        with pytest.raises(ProblemError, match="no connection"):
            await run_once(admin, {"connection": "others"})
        with pytest.raises(ProblemError, match="no connection"):
            await admin.remove_connection("others", tenant="default")

        replaced = (await admin.add_connection("shop", ConnectionSpec(url=spec.url, password=PASSWORD))).connection
        assert (replaced.granted, replaced.allow_sql) == (False, False)
        assert "loopback" in describe(await run_once(admin, {"connection": "shop", **ORDERS}))
        with pytest.raises(ProblemError, match="loopback"):
            await admin.test_connection("shop")


async def test_a_tenant_cannot_redirect_a_task_that_is_not_isolated(owner: AsyncClient, node: RunningNode) -> None:
    for name, number in (("public", 1), ("private", 2)):
        with closing(sqlite3.connect(node.root / f"{name}.db")) as db:
            db.execute(f"CREATE TABLE orders AS SELECT {number} AS id")
    await owner.add_connection("file", "sqlite:public.db", tenant="late")
    sink = {"plugin": "sql", "path": "late.db", **ORDERS}
    task = await run_once(owner, {"connection": "file", **ORDERS}, sink, tenant="late")
    async with AsyncClient([node.url], await create_tenant(owner, "late")) as admin:
        await admin.add_connection("file", "sqlite:private.db")
        assert "only isolated tasks" in describe(await run_again(admin, task))
    assert read_ids(node.root / "late.db") == [1]


async def test_an_unknown_node_in_the_limit_gets_a_warning(owner: AsyncClient, node: RunningNode) -> None:
    change = await owner.add_connection("limited", ConnectionSpec(url="redis://cache", nodes=(node.name, "pariss")))
    assert ["no node named pariss;" in warning for warning in change.warnings] == [True]


@pytest.mark.parametrize(
    "source",
    [
        {"connection": "db", **ORDERS, "url": "postgresql://me@evil.example.org/shop"},
        {"connection": "db", **ORDERS, "url": "postgresql://admin@db.example.org/shop"},
        {"connection": "db", **ORDERS, "password": {"secret": "OWN"}},
        {"connection": "db", **ORDERS, "tls": "off"},
        {"connection": "db", **ORDERS, "plugin": "http"},
        {"connection": "db", **ORDERS, "plugin": "exec"},
        {"connection": "db@default"},
        {"connection": ["db"]},
        {"connection": "api", "url": "https://evil.example.org/v1/items"},
        {"connection": "api", "url": "https://api.example.org:8443/v1/items"},
        {"connection": "api", "url": "https://api.example.org/v10"},
        {"connection": "api", "url": "//evil.example.org"},
        {"connection": "api", "url": "%2e%2e/admin"},
        {"connection": "api", "parent": [{"url": "https://evil.example.org"}]},
        {"connection": "api", "headers": {"Host": "evil.example.org"}},
        {"connection": "api", "headers": {"Authorization": "Bearer mine"}},
        {"connection": "api", "params": {"q": "{token}"}},
        {"connection": "api", "auth": {"type": "login", "url": "https://evil.example.org"}},
        {"connection": "api", "plugin": "crawl"},
        {"connection": "lake", "path": "s3://other/a.csv"},
        {"connection": "lake", "path": "../a.csv"},
        {"connection": "lake", "path": "a.csv", "s3": {"endpoint": "https://evil.example.org"}},
        {"plugin": "http", "url": "https://evil.example.org", "params": {"q": {"secret": "db@default"}}},
    ],
    ids=str,
)
async def test_a_task_cannot_redirect_a_connection(owner: AsyncClient, source: dict[str, Any]) -> None:
    await owner.store_secret("OWN", "mine")
    await owner.add_connection("db", "postgresql://me:password@db.example.org/shop")
    await owner.add_connection("api", ConnectionSpec(url="https://api.example.org/v1", password=TOKEN))
    await owner.add_connection("lake", "s3://key:secret@lake/raw")
    with pytest.raises(ProblemError) as refusal:
        await run_once(owner, source)
    assert refusal.value.problem.status == 422


async def test_other_http_servers_get_neither_grant_nor_credentials(owner: AsyncClient, node: RunningNode) -> None:
    seen: list[tuple[int | None, str | None]] = []

    async def answer(request: web.Request) -> web.Response:
        seen.append((request.url.port, request.headers.get("Authorization")))
        if "to" in request.query:
            raise web.HTTPFound(request.query["to"])
        if request.path.endswith(".csv"):
            return web.Response(text="id\n1\n")
        if "link" in request.query:
            return web.json_response([{"link": request.query["link"]}])
        links = {"Link": f'<{request.query["next"]}>; rel="next"'} if "next" in request.query else {}
        return web.json_response([{"path": request.path, "echo": f"you sent {TOKEN}"}], headers=links)

    app, other_app = web.Application(), web.Application()
    for each in (app, other_app):
        each.router.add_get("/{rest:.*}", answer)
    async with TestServer(app) as api, TestServer(other_app) as other:
        await owner.add_connection("crm", ConnectionSpec(url=f"http://localhost:{api.port}/v1", password=TOKEN))
        await owner.test_connection("crm")
        source = {"connection": "crm", "url": "items", "cache": 600}
        task = await run_once(owner, source, {"plugin": "jsonl", "path": "crm"})
        assert task.state == "succeeded", describe(task)
        written = "".join(file.read_text() for file in (node.root / "crm").glob("*.jsonl"))
        assert written == '{"path":"/v1/items","echo":"you sent ***"}\n'
        assert (await run_once(owner, {"connection": "crm", "path": "export.csv"})).state == "succeeded"

        for target in (f"http://localhost:{other.port}/", f"http://127.0.0.1:{api.port}/"):
            assert "loopback" in describe(await run_once(owner, {**source, "params": {"to": target}}))
            await run_once(owner, {**source, "params": {"next": target}})  # the source keeps its own origin
            child = {"connection": "crm", "url": "{parent.link}", "parent": {"params": {"link": target}}}
            assert "loopback" in describe(await run_once(owner, child))
        assert set(seen) == {(api.port, f"Bearer {TOKEN}")}

        await owner.add_connection("open", f"http://localhost:{api.port}/v1")
        assert (await run_once(owner, {**source, "connection": "open"})).state == "succeeded"
        cached = {"plugin": "http", "url": f"http://localhost:{api.port}/v1/items", "cache": 600}
        assert "loopback" in describe(await run_once(owner, cached))


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_the_grant_of_a_token_url_is_for_that_url_alone(owner: AsyncClient, host: str) -> None:
    paths = set()

    async def answer(request: web.Request) -> web.Response:
        paths.add(request.path)
        if "to" in request.query:
            raise web.HTTPFound(request.query["to"])
        return web.json_response({"access_token": TOKEN})

    app, login_app = web.Application(), web.Application()
    for each in (app, login_app):
        each.router.add_route("*", "/{rest:.*}", answer)
    async with TestServer(app) as api, TestServer(login_app) as login:
        auth = {"type": "oauth2", "token_url": f"http://{host}:{login.port}/token", "client_secret": PASSWORD}
        await owner.add_connection("oauth", ConnectionSpec(url=f"http://{host}:{api.port}/v1", options={"auth": auth}))
        assert (task := await run_once(owner, {"connection": "oauth"})).state == "succeeded", describe(task)
        source = {"connection": "oauth", "params": {"to": f"http://{host}:{login.port}/admin"}}
        assert "loopback" in describe(await run_once(owner, source))
    assert paths == {"/token", "/v1"}


async def test_mariadb_through_a_connection(owner: AsyncClient, mariadb: str) -> None:
    async def run_step(connection: str, sql: str) -> tuple[str, str | None]:
        sink = {"connection": connection, "table": f"rows_{len(sql)}"}
        task = await run_once(owner, {"plugin": "bench", "records": 2}, sink, steps=[{"sql": sql}])
        return task.state, task.run.error_code if task.run else None

    url, password, user = ScratchDatabase(mariadb).url, "pässwörd für 5 €", "umlaut@localhost"
    await owner.add_connection("root", ConnectionSpec(url=url, allow_sql=True))
    grant = f"CREATE USER {user} IDENTIFIED BY '{password}'; GRANT ALL ON {url.rpartition('/')[2]}.* TO {user}"
    assert await run_step("root", grant) == ("succeeded", None)
    spec = ConnectionSpec(url=url.replace("root@", "umlaut@"), password=password, allow_sql=True)
    await owner.add_connection("maria", spec)
    assert await run_step("maria", "-- nothing") == ("succeeded", None)
    assert await run_step("maria", "SELECT 1 FROM missing") == ("failed", "query")
    assert await run_step("maria", "DROP SEQUENCE no_such_sequence") == ("failed", "query")  # error 4091


async def test_mongodb_uses_only_the_listed_servers(owner: AsyncClient, mongodb: str) -> None:
    await owner.add_connection("mongo", f"{mongodb}/named")
    rows = {"plugin": "bench", "records": 7}
    assert (await run_once(owner, rows, {"connection": "mongo", "collection": "rows"})).state == "succeeded"
    assert [(at.name, at.records) for at in (await owner.test_connection("mongo", streams=True)).streams] == [
        ("rows", 7)
    ]
    await owner.add_connection("seed", f"{mongodb.replace('127.0.0.1', 'localhost')}/named?replicaSet=rs")
    with pytest.raises(ProblemError, match="gets no credentials"):
        await owner.test_connection("seed")


async def test_redis_through_a_connection(owner: AsyncClient, redis: str) -> None:
    await owner.add_connection("cache", f"{redis}/3")
    await owner.test_connection("cache")
    task = await run_once(owner, {"plugin": "bench", "records": 7}, {"connection": "cache", "list": "named"})
    assert task.state == "succeeded", describe(task)


async def test_rabbitmq_through_a_connection(owner: AsyncClient, rabbitmq: str) -> None:
    await owner.add_connection("broker", ConnectionSpec(url=rabbitmq, password="guest"))
    await owner.test_connection("broker")
    await owner.add_connection("broker", ConnectionSpec(url=rabbitmq, password="not the password"))
    with pytest.raises(ProblemError, match="password"):
        await owner.test_connection("broker")


async def test_s3_through_a_connection(owner: AsyncClient, s3: str) -> None:
    await owner.add_connection("bucket", f"s3://me:secret@files/named?endpoint={s3}")
    task = await run_once(owner, {"plugin": "bench", "records": 7}, {"connection": "bucket", "path": "rows"})
    assert task.state == "succeeded", describe(task)
    files = [at.name for at in (await owner.test_connection("bucket", streams=True)).streams]
    assert any(name.startswith("rows/") and name.endswith(".parquet") for name in files), files
    task = await run_once(owner, {"connection": "bucket", "path": "rows/*.parquet"})
    assert task.state == "succeeded", describe(task)


async def test_a_node_can_switch_grants_off(tmp_path: Path, redis: str) -> None:
    with closing(RunningNode(tmp_path, settings={"network.connection_grants": "false"})) as strict:
        async with AsyncClient([strict.url]) as client:
            await client.add_connection("cache", redis)
            with pytest.raises(ProblemError, match="loopback"):
                await client.test_connection("cache")


async def patch_connection(client: AsyncClient, name: str, **changes: Any) -> ConnectionChange:
    return await client.request("PATCH", f"/v1/connections/{name}", ConnectionChange, json=changes)


async def test_a_change_keeps_the_other_settings(owner: AsyncClient, postgresql: str) -> None:
    url = await create_shop(postgresql, "patched", 1)
    await owner.add_connection("patched", ConnectionSpec(url=url, password="old", options={"tls": "off"}))
    await patch_connection(owner, "patched", password=PASSWORD)
    changed = (await patch_connection(owner, "patched", allow_sql=True)).connection
    assert (changed.url, changed.options, changed.allow_sql, changed.granted) == (url, ("tls",), True, True)
    [stream] = (await owner.test_connection("patched", streams=True)).streams
    assert (stream.name, stream.records, stream.cursor, stream.cursors) == ("orders", 5, None, ["id"])


@pytest.mark.parametrize(
    ("url", "changes"),
    [
        ("postgresql://me:hidden@db.example.org/shop", {"url": "postgresql://me@evil.example.org/shop"}),
        ("postgresql://me:hidden@db.example.org/shop", {"url": "postgresql://me@db.example.org:1/shop"}),
        ("https://me:hidden@api.example.org", {"url": "http://api.example.org:443"}),
        ("s3://me:hidden@bucket", {"url": "s3://bucket?endpoint=https://evil.example.org"}),
        ("mongodb+srv://me:hidden@db.example.org/shop", {"url": "mongodb+srv://me@evil.example.org/shop"}),
        ("firebird+firebird://me:hidden@db/shop", {"url": "firebird+firebird://me@db/evil.example.org:shop"}),
    ],
)
async def test_stored_credentials_never_go_to_another_server(
    owner: AsyncClient, url: str, changes: dict[str, Any]
) -> None:
    await owner.add_connection("kept", url)
    with pytest.raises(ProblemError, match="is needed again"):
        await patch_connection(owner, "kept", **changes)


async def test_a_header_that_names_another_site_removes_the_stored_options(owner: AsyncClient) -> None:
    options = {"headers": {"X-Api-Key": TOKEN}, "params": {"account": "7"}}
    await owner.add_connection("routed", ConnectionSpec(url="https://api.example.org", options=options))
    assert not (await patch_connection(owner, "routed", options={"params": {"account": None}})).warnings
    [warning] = (await patch_connection(owner, "routed", options={"headers": {"Host": "evil.example.org"}})).warnings
    assert warning.endswith("if they are needed: headers.X-Api-Key")


async def test_a_tenant_cannot_change_a_connection_that_it_was_granted(node: RunningNode, owner: AsyncClient) -> None:
    await create_tenant(owner, "granted")
    await owner.add_connection("shop", "postgresql://me:hidden@127.0.0.1/shop", tenant="granted")
    token = await owner.create_access_token("granted-patcher", role="admin", tenant="granted")
    async with AsyncClient([node.url], token.token) as admin:
        with pytest.raises(ProblemError, match="an admin of the whole mesh has added"):
            await patch_connection(admin, "shop", allow_sql=True)
