"""The error messages of each plugin for each kind of failure: they name the problem and the remedy."""

import asyncio
import contextlib
import os
import random
import re
import shutil
import socket
import ssl
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiohttp import web
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, CollectError, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.stores.bucket import S3, Bucket
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, decode_options, resolve_options
from tests.plugins.buckets import bucket
from tests.plugins.databases import ScratchDatabase, postgres
from tests.plugins.http_server import respond_with, serve_api
from tests.plugins.sample_data import make_request
from tests.scenarios.rights import mount_tmpfs, needs_mounts
from tests.support.waiting import HANG_TIMEOUT
from tests.tools.reference import ROOT, load_project_plugins

__all__ = ["bucket", "postgres"]

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
"""The driver of MongoDB forgets a socket if its client is closed while it connects."""

PLUGINS = load_project_plugins(ROOT)
SECRET = "canary-5f1e"
"""The value of each secret. No message may have it."""
LONG = random.Random(1).randbytes(100_000).hex()
"""Does not fit on the disk of a test."""
ANY = {"secret": "ANY"}


class System(NamedTuple):
    """Plugins, and the options that fit. All of them get `options`. `{host}` stands for the server."""

    options: dict[str, Any]
    plugins: dict[str, dict[str, Any]]


SYSTEMS = {
    "mariadb": System(
        {"url": "mysql://root@{host}/mysql", "password": ANY, "table": "none"},
        {"source sql": {}, "source mysql-changes": {}, "sink sql": {}},
    ),
    "postgresql": System(
        {"url": "postgresql://locked@{host}/postgres", "password": ANY, "table": "none"},
        {"source sql": {}, "sink sql": {}},
    ),
    "mongodb": System(
        {"url": "mongodb://ann@{host}/shop?authSource=admin", "password": ANY, "collection": "none"},
        {"source mongodb": {}, "source mongodb-changes": {}, "sink mongodb": {}},
    ),
    "rabbitmq": System(
        {"url": "amqp://guest@{host}", "password": ANY},
        {"source rabbitmq": {"queue": "none"}, "sink rabbitmq": {"routing_key": "none"}},
    ),
    "redis": System(
        {"url": "redis://ann@{host}", "password": ANY},
        {
            "source redis": {"keys": "*"},
            "source redis-list": {"key": "none"},
            "source redis-stream": {"key": "none"},
            "sink redis": {"list": "none"},
        },
    ),
    "s3": System(
        {"s3": {"endpoint": "http://{host}", "access_key": "me", "secret_key": ANY}},
        {"source csv": {"path": "s3://none/a.csv"}, "sink jsonl": {"path": "s3://none/out"}},
    ),
    "api": System(
        {"url": "http://{host}/none", "auth": {"type": "bearer", "token": ANY}},
        {"source http": {}, "sink http": {}},
    ),
    "file": System(
        {},
        {
            "source csv": {"path": "none.csv"},
            "source sql": {"path": "none.db", "table": "none"},
            "sink csv": {"path": "out"},
            "sink jsonl": {"path": "out"},
            "sink parquet": {"path": "out"},
            "sink sql": {"path": "out.db", "table": "t"},
        },
    ),
    "url": System({"path": "http://{host}/none", "headers": {"X-Key": ANY}}, {"source csv": {}}),
}


async def run_until_error(plugin: str, options: Any, folder: Path, network: NetworkRules | None = None) -> str:
    """The error with which a run ends."""
    role, _, name = plugin.partition(" ")
    kind = PLUGINS.get(role, name)
    session = SessionPool(NetworkRules(allow=["127.0.0.0/8"], ca_file=EXPIRED))
    instance, given = (
        kind(),
        resolve_options(kind.Options, options, lambda name: "secret" if name == "S3" else SECRET),
    )
    context = make_context(given, roots=FolderRoots(folder), http=session.get_session)
    await instance.initialize(replace(context, network=network))
    with pytest.raises(CollectError) as caught:
        await (_check_and_plan(instance) if role == "source" else _write_run(instance))
    with contextlib.suppress(CollectError):
        await instance.shutdown()
    await session.close()
    return str(caught.value)


async def _check_and_plan(source: Any) -> None:
    await source.check_connection()
    await source.plan(make_request())


async def _write_run(sink: Any) -> None:
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    await sink.write(Batch("", [{"id": 1, "text": LONG}], None, 1))
    await sink.commit(None, Checkpoint(1))
    await sink.publish(RunSummary(task="t", run="r", shards=("0",), records=1))


def assert_message(message: str, expected: str) -> None:
    """Assert that the message matches `expected`, in which … is a wildcard, and is one line without a secret."""
    assert re.fullmatch(".*".join(map(re.escape, expected.split("…"))), message), message
    assert SECRET not in message


def insert_host(options: Any, host: str) -> Any:
    """The options with the address of the server."""
    if isinstance(options, dict):
        return {name: insert_host(value, host) for name, value in options.items()}
    return options.replace("{host}", host) if isinstance(options, str) else options


def for_each_plugin(messages: Mapping[str, str]) -> pytest.MarkDecorator:
    """Each plugin of each system, with what it says. `{host}` stands for the server."""
    rows = [
        pytest.param(system, plugin, expected, id=f"{system}-{plugin}".replace(" ", "-"))
        for system, expected in messages.items()
        for plugin in SYSTEMS[system].plugins
    ]
    return pytest.mark.parametrize(("system", "plugin", "told"), rows)


async def assert_error(system: str, plugin: str, host: str, expected: str, folder: Path, **more: Any) -> None:
    """Assert that the plugin fails with the message `expected` if the server is at `host`."""
    own = SYSTEMS[system]
    options = insert_host({**own.options, **own.plugins[plugin], **more}, host)
    assert_message(await run_until_error(plugin, options, folder), expected.replace("{host}", host))


@contextlib.asynccontextmanager
async def serve_system(system: str, request: pytest.FixtureRequest, status: int) -> AsyncIterator[str]:
    """The address of a real server. One that speaks HTTP answers with `status`."""
    if system in ("api", "url"):
        async with serve_api() as api:
            api.handler = respond_with(lambda: web.Response(status=status))
            yield api.build_url("").partition("//")[2]
    elif system == "file":
        yield ""
    else:
        name = "bucket" if system == "s3" else system
        server = request.getfixturevalue(name)
        yield getattr(server, "url", server).partition("//")[2].rpartition("@")[2]


# ---- an unreachable host

SQL = "cannot connect to the server {host}: Connection refused; check the host and the port in the URL, and that …"


@for_each_plugin(
    {
        "mariadb": SQL,
        "postgresql": SQL,
        "mongodb": "no MongoDB server answers at {host}: …; check url and the network",
        "rabbitmq": "the connection to {host} failed: …; check url and the network",
        "redis": "the connection to {host} failed: …; check url and the network",
        "s3": "bucket 'none' at http://{host}: cannot be reached; check the endpoint",
        "api": "…{host} cannot be reached (Connection refused); check the port, and whether the server runs",
        "url": "…{host} cannot be reached (Connection refused); check the port, and whether the server runs",
    }
)
async def test_an_unreachable_host_is_explained(
    system: str, plugin: str, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plugins.mongodb.connection.CONNECT_TIMEOUT_MS", 100)
    await assert_error(system, plugin, "127.0.0.1:9", told, tmp_path)


# ---- a wrong password

SQL = "{host}/…: …; check the user and the password"


@for_each_plugin(
    {
        "mariadb": SQL,
        "postgresql": SQL,
        "mongodb": "{host} refused the login of ann: check the user, the password, and authSource, …",
        "rabbitmq": "{host} refused the login of guest: check the user and the password",
        "redis": "{host} refused the login of ann: check the user and the password",
        "s3": "bucket 'none' at http://{host}: access is refused…; check access_key and secret_key …",
        "api": "…: 401 Unauthorized…; check the credentials of the task",
        "url": "GET …: 401 Unauthorized; check the credentials of the task",
    }
)
async def test_a_wrong_password_is_explained(
    system: str, plugin: str, told: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    async with serve_system(system, request, status=401) as host:
        await assert_error(system, plugin, host, told, tmp_path)


# ---- an expired certificate

EXPIRED = Path(__file__).with_name("expired.pem")
ENCRYPTED: dict[str, dict[str, Any]] = {
    "mariadb": {"tls": "verify"},
    "postgresql": {"tls": "verify"},
    "mongodb": {"url": "mongodb://{host}/shop?tls=true", "password": None},
    "rabbitmq": {"url": "amqps://guest@{host}"},
    "redis": {"url": "rediss://ann@{host}"},
    "s3": {"s3": {"endpoint": "https://{host}"}},
    "api": {"url": "https://{host}/none"},
    "url": {"path": "https://{host}/none"},
}
HELLO = b"\x0a8.0.0\0" + bytes(4) + b"a" * 8 + b"\0\xff\xff\x21\2\0\xff\xff\x15" + bytes(10) + b"a" * 12 + b"\0"
MYSQL = len(HELLO).to_bytes(4, "little") + HELLO
BEGIN: dict[str, tuple[bytes | int, ...]] = {"mariadb": (MYSQL, 36), "postgresql": (8, b"S")}
"""What such a server says before the connection is encrypted, and how many bytes the client."""


@for_each_plugin(dict.fromkeys(ENCRYPTED, "…{host}…: the certificate has expired; renew it on the server"))
async def test_an_expired_certificate_is_explained(
    system: str, plugin: str, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(EXPIRED))  # otherwise it would not be trusted either
    monkeypatch.setattr("plugins.mongodb.connection.CONNECT_TIMEOUT_MS", 3000)  # the handshake must fit in
    async with _serve_expired_certificate(BEGIN.get(system, ())) as host:
        await assert_error(system, plugin, host, told, tmp_path, **ENCRYPTED[system])


@contextlib.asynccontextmanager
async def _serve_expired_certificate(
    begin: Iterable[bytes | int], names: list[str | None] | None = None
) -> AsyncIterator[str]:
    """The address of a server with an expired certificate. `names` gets those that clients ask for."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(EXPIRED)
    if names is not None:
        context.sni_callback = lambda _socket, name, _context: names.append(name)

    def serve() -> None:
        with contextlib.suppress(OSError):  # the listener is closed
            while True:
                client, _ = listener.accept()
                with contextlib.suppress(OSError), client:
                    client.settimeout(HANG_TIMEOUT)
                    for part in begin:
                        client.recv(part, socket.MSG_WAITALL) if isinstance(part, int) else client.sendall(part)
                    context.wrap_socket(client, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"localhost:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
    await asyncio.to_thread(thread.join)  # the thread waits until this loop has closed the client


async def test_a_port_of_another_service_is_explained(tmp_path: Path) -> None:
    async with _serve_expired_certificate([b"HTTP/1.1 400 Bad Request\r\n\r\n"]) as host:
        expected = "cannot connect to the server {host}: …; check the host and the port in the URL, and that …"
        await assert_error("mariadb", "source sql", host, expected, tmp_path)


# ---- a name that changes its address


class RebindingRules(NetworkRules):
    """Only the check finds addresses for the name. No server has the first and the last."""

    async def check_host(self, host: str, port: int) -> list[str]:
        return ["127.0.0.2", "127.0.0.1", "127.0.0.3"]


@pytest.mark.parametrize("system", ["mariadb", "postgresql", "rabbitmq", "redis"])
async def test_a_driver_asks_the_checked_address_for_the_name(system: str, tmp_path: Path) -> None:
    plugin, own = next(iter(SYSTEMS[system].plugins.items()))
    options, names = SYSTEMS[system].options | own | ENCRYPTED[system], list[str | None]()
    async with _serve_expired_certificate(BEGIN.get(system, ()), names) as host:
        options = insert_host(options, host.replace("localhost", "db.invalid"))
        assert "the certificate" in await run_until_error(plugin, options, tmp_path, RebindingRules())
    assert set(names) == {"db.invalid"}


@pytest.mark.parametrize("plugin", SYSTEMS["s3"].plugins)
async def test_a_bucket_without_tls_is_asked_at_the_checked_address(plugin: str, tmp_path: Path) -> None:
    async with serve_api() as store:
        store.handler, host = respond_with(lambda: web.Response(status=403)), f"s3.invalid:{store.server.port}"
        options = insert_host(SYSTEMS["s3"].options | SYSTEMS["s3"].plugins[plugin], host)
        await run_until_error(plugin, options, tmp_path, RebindingRules())
    assert store.requests[0].headers["Host"] == host


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not keep their certificates in files")
def test_a_host_without_certificates_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(EXPIRED))
    Bucket("s3://lake", S3(), "")
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    with pytest.raises(CollectError, match="no trusted certificates; install the package ca-certificates"):
        Bucket("s3://lake", S3(), "")


# ---- a missing table, collection, queue, bucket or file

VALID_LOGINS: dict[str, dict[str, Any]] = {
    "mariadb": {"url": "mysql://root@{host}/none", "password": None},
    "postgresql": {"url": "postgresql://postgres@{host}/postgres", "password": None},
    "mongodb": {"url": "mongodb://{host}/none", "password": None},
    "rabbitmq": {"password": None},
    "redis": {"url": "redis://{host}", "password": None},
    "s3": {"s3": {"endpoint": "http://{host}", "access_key": "me", "secret_key": {"secret": "S3"}}},
}
"""With these options the server lets the plugin in."""


@pytest.mark.parametrize(
    ("system", "plugin", "more", "message"),
    [
        ("mariadb", "source sql", {"password": None}, "{host}/mysql: has no table 'none'; check the name; it has: …"),
        (
            "mariadb",
            "source mysql-changes",
            {"password": None},
            "{host}/mysql: has no table 'none'; check the name; it has: …",
        ),
        (
            "mariadb",
            "sink sql",
            VALID_LOGINS["mariadb"],
            "{host}/none: Unknown database 'none'; check the database in the URL",
        ),
        (
            "postgresql",
            "source sql",
            VALID_LOGINS["postgresql"],
            "{host}/postgres: has no table 'none'; check the name; it has: …",
        ),
        (
            "postgresql",
            "sink sql",
            VALID_LOGINS["postgresql"] | {"url": "postgresql://postgres@{host}/none"},
            '{host}/none: database "none" does not exist; check the database in the URL',
        ),
        (
            "mongodb",
            "source mongodb",
            VALID_LOGINS["mongodb"],
            "the database has no collection 'none'; it is empty; check …",
        ),
        (
            "mongodb",
            "source mongodb-changes",
            VALID_LOGINS["mongodb"],
            "the database has no collection 'none'; …; check …",
        ),
        (
            "rabbitmq",
            "source rabbitmq",
            VALID_LOGINS["rabbitmq"],
            "{host}: NOT_FOUND - no queue 'none' …; create it, or …",
        ),
        (
            "rabbitmq",
            "sink rabbitmq",
            VALID_LOGINS["rabbitmq"],
            "{host}: no queue takes …'none'; bind one to the exchange",
        ),
        (
            "rabbitmq",
            "sink rabbitmq",
            VALID_LOGINS["rabbitmq"] | {"exchange": "none"},
            "{host}: NOT_FOUND - no exchange 'none' …; create it, or check its name",
        ),
        ("redis", "source redis-stream", VALID_LOGINS["redis"], "{host} has no key 'none'; check its name"),
        (
            "s3",
            "source csv",
            VALID_LOGINS["s3"],
            "bucket 'none' at http://{host}: there is no such bucket; check its name and the …",
        ),
        (
            "s3",
            "sink jsonl",
            VALID_LOGINS["s3"],
            "bucket 'none' at http://{host}: there is no such bucket; check its name and the …",
        ),
        (
            "s3",
            "source csv",
            VALID_LOGINS["s3"] | {"path": "s3://files/b*.csv"},
            "path 's3://files/b*.csv': no such file; check the path",
        ),
        ("api", "source http", {}, "GET http://{host}/none: 404 Not Found; check the URL; if this means …"),
        ("api", "sink http", {}, "POST http://{host}/***: 404 Not Found; check the URL"),
        ("url", "source csv", {}, "GET http://{host}/none: 404 Not Found; check the URL"),
        ("file", "source csv", {}, "path 'none.csv': no such file; check the path"),
        ("file", "source sql", {}, "none.db: no such file; check the path and the root"),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 25 else "",
)
async def test_a_missing_table_queue_or_file_is_explained(
    system: str, plugin: str, more: dict[str, Any], message: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    async with serve_system(system, request, status=404) as host:
        await assert_error(system, plugin, host, message, tmp_path, **more)


# ---- a full disk


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with mount_tmpfs(tmp_path / "small", "64k") as folder:
        yield folder


@pytest.mark.root
@needs_mounts
@pytest.mark.parametrize("plugin", ["sink csv", "sink jsonl", "sink parquet", "sink sql"])
async def test_a_full_disk_is_explained(plugin: str, small_disk: Path) -> None:
    """The records are larger than the disk."""
    await assert_error("file", plugin, "", "out…; free some space", small_disk)


@pytest.fixture
def small_server(postgres: ScratchDatabase) -> Iterator[ScratchDatabase]:
    """The table `none` is on a small disk."""
    with tempfile.TemporaryDirectory() as above, mount_tmpfs(Path(above) / "small", "128k") as folder:
        Path(above).chmod(0o755)
        shutil.chown(folder, "postgres")
        postgres.run(f"CREATE TABLESPACE small LOCATION '{folder}'")
        postgres.run("CREATE TABLE none (id int, text text) TABLESPACE small")
        yield postgres
        postgres.run("DROP TABLE none")
        postgres.run("DROP TABLESPACE small")


@pytest.mark.root
@needs_mounts
async def test_a_full_disk_of_a_server_is_explained(small_server: ScratchDatabase, tmp_path: Path) -> None:
    expected = f"…/{small_server.name}: could not extend file …; free some space on the disk of the server"
    await assert_error("postgresql", "sink sql", "", expected, tmp_path, url=small_server.url, password=None)


# ---- a missing package


@pytest.mark.parametrize(
    ("system", "plugin", "package", "extra"),
    [
        ("rabbitmq", "source rabbitmq", "aiormq", "amqp"),
        ("rabbitmq", "sink rabbitmq", "aiormq", "amqp"),
        ("s3", "source csv", "obstore", "s3"),
        ("s3", "sink jsonl", "obstore", "s3"),
    ],
)
def test_a_missing_package_is_explained(
    system: str, plugin: str, package: str, extra: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user hears of it at submit."""
    monkeypatch.setattr("collect_node._plugin.options._is_installed", lambda module: module != package)
    role, _, name = plugin.partition(" ")
    options = insert_host(SYSTEMS[system].options | SYSTEMS[system].plugins[plugin], "127.0.0.1:9")
    with pytest.raises(OptionErrors) as caught:
        decode_options(PLUGINS.get(role, name).Options, options)
    (problem,) = caught.value.problems
    assert problem.message == f"needs the package {package}, which is not installed here"
    assert (
        problem.remedy
        == f"run pip install '.[{extra}]' in the clone of collect-node on every host, then restart the node"
    )
