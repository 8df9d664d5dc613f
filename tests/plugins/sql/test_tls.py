"""A password never crosses the network in clear text, and a connection that was added with TLS requires it."""

import asyncio
import contextlib
import shutil
import socket
import struct
import tempfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from collect_node import ProblemError
from collect_node._plugin.hosts import is_loopback
from collect_node.plugin import CollectError, Permanent
from collect_node.schema.cluster import Diagnosis
from collect_node.schema.connections import ConnectionInfo, ConnectionSpec
from node.base.address import list_local_addresses
from node.spec.connection_tls import choose_common_tls, choose_kept_tls, may_require_tls
from plugins.sql.url import ConnectionSettings, parse_database_url
from tests.node.certificates import issue_certificate
from tests.node.commands.cli.connections.commands import collect
from tests.support.connections import PASSWORD, execute_sql, node, owner
from tests.support.servers import run_mysql, run_postgresql

__all__ = ["node", "owner"]


@pytest.fixture(scope="module")
def address():
    """An address of this host that is not a loopback address, as that of a neighbouring container."""
    found = [address for address in list_local_addresses(socket.AF_INET) if not is_loopback(address)]
    return found[0] if found else pytest.skip("this host has only loopback addresses")


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:  # the user postgres cannot reach `tmp_path`
        yield Path(name)


async def sign_in(url, **settings):
    db = (
        await ConnectionSettings(url=parse_database_url(url), password=PASSWORD, **settings).create_database().connect()
    )
    await db.close()


@contextlib.contextmanager
def run_open_postgresql(folder, address, *rules):
    (folder / "hba").write_text("\n".join(["host all postgres 127.0.0.1/32 trust", *rules, ""]))
    flags = ("-c", f"listen_addresses=127.0.0.1,{address}", "-c", f"hba_file={folder / 'hba'}")
    with run_postgresql(folder, *flags) as url:
        yield url


async def set_certificate(url, folder, name, address="127.0.0.1"):
    """Let a running PostgreSQL use a new self-signed certificate, or no TLS if `name` is empty."""
    if name:
        files = issue_certificate(folder / name, address)
        files.key.chmod(0o600)
        shutil.chown(files.key, folder.stat().st_uid)
        await execute_sql(
            url, f"ALTER SYSTEM SET ssl_cert_file = '{files.cert}'", f"ALTER SYSTEM SET ssl_key_file = '{files.key}'"
        )
    await execute_sql(url, f"ALTER SYSTEM SET ssl = {'on' if name else 'off'}", "SELECT pg_reload_conf()")
    await execute_sql(url, "SELECT 1")  # the server has reloaded when it starts another session


async def list_findings(client):
    return [
        each.what for each in await client.request("GET", "/v1/doctor", list[Diagnosis]) if each.check == "connections"
    ]


@pytest.mark.slow
async def test_postgresql_gets_a_clear_password_only_over_tls_or_by_choice(folder, address):
    rules = ("host all clear all password", "hostnossl all plain all password", "host all hashed all md5")
    with run_open_postgresql(folder, address, *rules) as admin:
        await execute_sql(
            admin, *(f"CREATE USER {user} PASSWORD '{PASSWORD}'" for user in ("clear", "plain", "hashed"))
        )
        url = f"postgresql://{{}}@{address}:{parse_database_url(admin).port}/postgres"

        for replication in (False, True):
            with pytest.raises(Permanent, match=r'clear text without TLS, so it was not sent.*tls = "off"'):
                await sign_in(url.format("clear"), replication=replication)
        await sign_in(url.format("clear"), tls="off")
        await sign_in(url.format("clear").replace(address, "127.0.0.1"))
        await sign_in(url.format("hashed"))

        await set_certificate(admin, folder, "first")
        await sign_in(url.format("clear"))
        with pytest.raises(Permanent, match="clear text"):  # the server offers TLS, and refuses it for this user
            await sign_in(url.format("plain"))


@pytest.mark.parametrize("plugin", [b"mysql_clear_password\0", b"dialog\0\5Password: "])
@pytest.mark.parametrize(
    ("is_local", "tls", "is_sent"), [(False, "auto", False), (False, "off", True), (True, "auto", True)]
)
async def test_mysql_gets_a_clear_password_only_by_choice(address, plugin, is_local, tls, is_sent):
    capabilities = struct.pack("<HBHHB", 0xF7FF, 45, 2, 0x0008, 21)  # without TLS
    greeting = (
        b"\x0a8.0.0\0" + bytes(4) + b"12345678\0" + capabilities + bytes(10) + b"123456789012\0mysql_native_password\0"
    )
    received = []

    async def serve(reader, writer):
        with contextlib.closing(writer):
            for number, packet in ((0, greeting), (2, b"\xfe" + plugin)):
                writer.write(len(packet).to_bytes(3, "little") + bytes([number]) + packet)
                received.append(await reader.read(4096))

    host = "127.0.0.1" if is_local else address
    async with await asyncio.start_server(serve, host, 0, family=socket.AF_INET) as server:
        with pytest.raises(CollectError) as raised:
            await sign_in(f"mysql://u@{host}:{server.sockets[0].getsockname()[1]}/d", tls=tls)
    assert (PASSWORD.encode() in b"".join(received)) == is_sent
    assert ("so it was not sent" in str(raised.value)) != is_sent


@pytest.mark.slow
async def test_postgresql_is_refused_once_it_has_lost_its_tls(folder, address, owner, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    with run_open_postgresql(folder, address, "host all reader all scram-sha-256") as admin:
        await execute_sql(admin, f"CREATE USER reader PASSWORD '{PASSWORD}'", "ALTER SYSTEM SET log_connections = on")
        url = f"postgresql://reader@{address}:{parse_database_url(admin).port}/postgres"
        spec = ConnectionSpec(url=url, password=PASSWORD)
        older = await owner.add_connection("older", spec)
        assert (older.notes, older.warnings, older.connection.options) == ([], [], ())
        assert await list_findings(owner) == []

        await set_certificate(admin, folder, "first", address)
        assert "stored tls=on" in str((await owner.add_connection("shop", spec)).notes)
        assert (await owner.get_connection("shop")).tls_mode == "on"
        assert await list_findings(owner) == ["older works with tls=on, but would also connect without TLS"]
        with monkeypatch.context() as trusting:
            trusting.setenv("SSL_CERT_FILE", str(folder / "first/cert.pem"))
            collect("connections", "add", "own", url, "--local", "--password-stdin", stdin=PASSWORD)
        assert '"tls" = "verify"' in (tmp_path / "config/collect/connections.toml").read_text()

        collect("connections", "add", "own", url, "--local", "--password-stdin", stdin="mistyped")
        assert '"tls" = "verify"' in (tmp_path / "config/collect/connections.toml").read_text()
        await owner.add_connection("shop", replace(spec, password="mistyped"))
        assert (await owner.get_connection("shop")).tls_mode == "on"
        await owner.add_connection("shop", spec)

        await set_certificate(admin, folder, "renewed")
        await owner.test_connection("shop")

        await set_certificate(admin, folder, "")
        logins = (folder / "server.log").read_text().count("user=reader")
        with pytest.raises(ProblemError, match=r"does not encrypt connections; turn on TLS.*--option tls=auto"):
            await owner.test_connection("shop")
        assert (folder / "server.log").read_text().count("user=reader") == logins > 0
        await owner.test_connection("older")

        await owner.add_connection("shop", ConnectionSpec(url=url, password=PASSWORD, options={"tls": "auto"}))
        await owner.test_connection("shop")
        await owner.remove_connection("older")


@pytest.mark.slow
async def test_mysql_is_refused_once_it_has_lost_its_tls(tmp_path, address, owner):
    with run_mysql(tmp_path, f"--bind-address=127.0.0.1,{address}") as admin:
        db = await ConnectionSettings(url=parse_database_url(admin)).create_database().connect()
        async with db:
            await db.execute(f"CREATE USER reader IDENTIFIED BY '{PASSWORD}'")
            await db.execute("GRANT SELECT ON sys.* TO reader")
            spec = ConnectionSpec(
                url=f"mysql://reader@{address}:{parse_database_url(admin).port}/sys", password=PASSWORD
            )
            assert "stored tls=on" in str((await owner.add_connection("crm", spec)).notes)

            await db.execute("SET GLOBAL ssl_cert = 'missing.pem'")
            await db.execute("ALTER INSTANCE RELOAD TLS NO ROLLBACK ON ERROR")
            await db.execute("FLUSH PRIVILEGES")  # the next login needs the RSA key
        with pytest.raises(ProblemError, match=r"does not encrypt connections; turn on TLS.*--option tls=auto"):
            await owner.test_connection("crm")

        assert "kept tls=on" in str((await owner.add_connection("crm", spec)).notes)
        with pytest.raises(ProblemError, match="does not encrypt connections"):
            await owner.test_connection("crm")

        assert (await owner.add_connection("crm", replace(spec, options={"tls": "auto"}))).notes == []
        await owner.test_connection("crm")
        await owner.remove_connection("crm")


@pytest.mark.parametrize(
    ("url", "more", "expected"),
    [
        ("postgresql://u@db/d", {}, True),
        ("postgresql://u@localhost,db/d?sslmode=prefer", {}, True),
        ("mysql://u@127.0.0.1/d", {}, False),
        ("mysql://u@db/d?ssl-mode=disabled", {}, False),
        ("postgresql://u@db/d", {"ssh": "u@bastion:22"}, False),
        ("postgresql://u@db/d", {"options": ("tls",)}, False),
        ("sqlite:///data/shop.db", {}, False),
    ],
)
def test_only_an_open_choice_on_the_network_is_made(url, more, expected):
    assert may_require_tls(ConnectionInfo(name="c", url=url, plugin="sql", **more)) == expected


@pytest.mark.parametrize(
    ("found", "stored"),
    [(["verify", "verify"], "verify"), (["verify", "on"], "on"), (["on", "auto"], ""), (["verify", ""], "")],
)
def test_the_stored_value_works_on_all_nodes(found, stored):
    assert choose_common_tls(found) == stored


@pytest.mark.parametrize(
    ("before", "more", "kept"),
    [
        ("verify", {}, "verify"),
        ("on", {}, "on"),
        ("off", {}, ""),
        ("on", {"place": "another database"}, ""),
        ("on", {"options": ("tls",)}, ""),
    ],
)
def test_a_replaced_connection_passes_on_that_it_requires_tls(before, more, kept):
    info = ConnectionInfo(name="c", url="postgresql://u@db/d", plugin="sql", place="shop")
    assert choose_kept_tls(replace(info, **more), replace(info, tls_mode=before)) == kept
