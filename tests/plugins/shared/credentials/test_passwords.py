"""Passwords from a command, on a node, with real servers that change the password while tasks run."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from aiohttp import test_utils, web
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.plugin.testing import make_context
from collect_node.schema.connections import ConnectionSpec
from plugins.shared.credentials.renewal import Issued, Renewable
from plugins.sql.connection import SqlOptions, connect_database
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import SERVERS, ScratchDatabase
from tests.support.failing_tasks import run_and_get_error
from tests.support.plugin_contexts import change_context


def issue_password(database: ScratchDatabase, user: str) -> str:
    """Give the user a new password, which ends the earlier one."""
    password = f"{uuid.uuid4().hex}/?&=%2F"
    if database.url.startswith("postgresql"):
        database.run(f"ALTER ROLE {user} PASSWORD '{password}'")
    else:
        database.run(f"ALTER USER {user}@'127.0.0.1' IDENTIFIED BY '{password}'")
    return password


@contextlib.contextmanager
def create_user(database: ScratchDatabase) -> Iterator[tuple[str, str]]:
    """Yields the name of a user who needs a password, and their URL."""
    is_postgresql = database.url.startswith("postgresql")
    user = "renewed"
    account = user if is_postgresql else f"{user}@'127.0.0.1'"
    database.run(f"CREATE USER {account} SUPERUSER" if is_postgresql else f"CREATE USER {account}")
    if not is_postgresql:
        database.run(f"GRANT ALL ON {database.name}.* TO {account}")
    try:
        yield user, f"{database.url.partition('://')[0]}://{user}@{database.url.partition('@')[2]}"
    finally:
        database.run(f"DROP USER {account}")


@pytest.mark.parametrize("server", SERVERS)
async def test_each_new_connection_has_the_present_password(request: pytest.FixtureRequest, server: str) -> None:
    database = ScratchDatabase(request.getfixturevalue(server))
    with create_user(database) as (user, url):
        password = Renewable("the password", lambda: (issue_password(database, user), Issued(())), lifetime=0)
        context = change_context(make_context(SqlOptions(url=url, password=password.read())), password=password)
        for _ in range(2):
            db = await connect_database(context, pooled=False)
            await db.close()


@pytest.mark.processes
def test_a_copy_runs_the_command_of_its_connection(postgresql: str, tmp_path: Path) -> None:
    def collect(*words: str) -> None:
        environment = os.environ | {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path), "PGPASSWORD": "other"}
        command = [str(Path(sys.executable).with_name("collect")), *words]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    database = ScratchDatabase(postgresql)
    database.run("CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (7)")
    with create_user(database) as (user, url):
        command = json.dumps(["echo", issue_password(database, user)])
        section = f'[credentials.rds]\ncommand = {command}\nconnections = ["shop"]\nhosts = ["127.0.0.1"]\n'
        (tmp_path / "node.toml").write_text(section)
        collect("connections", "add", "shop", url, "--credentials", "rds", "--local")
        collect("copy", "shop", "orders.csv", "--table", "orders")
    assert (tmp_path / "orders.csv").read_text().split() == ["id", "7"]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    folder = tmp_path_factory.mktemp("node")
    settings = {
        "credentials.vault.command": f"cat {folder}/vault",
        "credentials.vault.connections": "shop,api",
        "credentials.vault.hosts": "127.0.0.1",
        "credentials.vault.lifetime": "1d",
        "resources.workers": "1",
    }
    with contextlib.closing(RunningNode(folder, settings=settings)) as running:
        running.run(wait_until_ready(running.app))
        yield running


def locate_vault(node: RunningNode) -> Path:
    """Return the file whose content the command prints."""
    return Path(node.app.config.credentials["vault"].command[1])


@pytest.fixture
async def owner(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as client:
        yield client


async def test_a_follower_outlasts_its_password(node: RunningNode, owner: AsyncClient, postgresql_logical: str) -> None:
    async def wait_for_row(number: int) -> None:
        async with asyncio.timeout(120):
            while {"id": number} not in await asyncio.to_thread(copy.read_table, "orders"):
                await asyncio.sleep(0.1)

    vault = locate_vault(node)
    database = ScratchDatabase(postgresql_logical)
    copy = ScratchDatabase(postgresql_logical)
    database.run("CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
    with create_user(database) as (user, url):
        passwords = [issue_password(database, user)]
        vault.write_text(f"{passwords[0]}\n")
        await owner.add_connection("shop", ConnectionSpec(url=url, credentials="vault"))
        await owner.add_connection("copy", copy.url)
        source = {"connection": "shop", "plugin": "postgresql-changes", "idle_timeout": "never"}
        sink = {"connection": "copy", "table": "{stream}"}
        task = await owner.submit_task({"name": "follow", "mode": "incremental", "source": source, "sink": sink})
        await wait_for_row(1)
        passwords.append(issue_password(database, user))
        vault.write_text(f"{passwords[1]}\n")
        database.run(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'")
        database.run("INSERT INTO orders VALUES (2)")
        await wait_for_row(2)
        shown = encode(
            [await owner.get_task(task.id), await owner.list_errors(task.id), await owner.list_connections()]
        )
        await owner.delete_task(task.id, yes=True)
        database.run(f"REASSIGN OWNED BY {user} TO postgres")
    files = [file for file in vault.parent.rglob("*") if file.is_file() and file != vault]
    stored = shown + b"".join(file.read_bytes() for file in files)
    assert not [password for password in passwords if password[:32].encode() in stored]


@pytest.mark.costly
async def test_a_refused_token_is_fetched_again_and_never_shown(node: RunningNode, owner: AsyncClient) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        if request.headers["Authorization"] == "Bearer third-token":
            return web.json_response([{"id": 1}])
        vault.write_text(next(tokens))
        return web.Response(status=401, text=f"{request.headers['Authorization']} has expired")

    vault = locate_vault(node)
    vault.write_text("first-token")
    tokens = iter(["second-token", "third-token"])
    spec = {"source": {"connection": "api"}, "sink": {"plugin": "discard"}}
    async with test_utils.RawTestServer(answer) as server:
        await owner.add_connection("api", ConnectionSpec(url=str(server.make_url("/")), credentials="vault"))
        error = str(await run_and_get_error(owner, spec | {"retry": {"attempts": 1}}))
        assert "*** has expired" in error
        assert "first-token" not in error
        assert await run_and_get_error(owner, spec) is None


@pytest.mark.parametrize(
    "url", ["postgresql://u:pw@db/shop", "s3://key:pw@bucket/x", "https://u@example.org", "sqlite:shop.db"]
)
async def test_a_connection_has_only_one_kind_of_credentials(owner: AsyncClient, url: str) -> None:
    with pytest.raises(ProblemError, match=r"cannot be used with a password|is a file"):
        await owner.add_connection("both", ConnectionSpec(url=url, credentials="vault"))
