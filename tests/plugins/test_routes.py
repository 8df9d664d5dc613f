"""SSH tunnels and TLS files, with OpenSSH and the real servers."""

import asyncio
import contextlib
import hashlib
import os
import random
import shutil
import ssl
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from aiohttp import web
from msgspec.structs import replace
from yarl import URL

from collect_node.plugin import CollectError, Permanent, Retryable
from collect_node.schema.connections import SshTunnel
from plugins.shared.network.net import NetworkRules
from plugins.shared.network.tunnel import Tunnel
from tests.plugins.databases import ScratchDatabase
from tests.support.plugin_runs import FOR_EVER, prepare_server
from tests.support.ports import reserve_ports
from tests.support.processes import find_child
from tests.support.servers import run_mariadb, run_mongodb, run_postgresql, run_redis, run_sshd
from tests.support.tls_routes import LOCAL, pki, read_files, read_records

__all__ = ["pki"]


pytestmark = pytest.mark.slow


# ---- the tunnel itself


@contextlib.asynccontextmanager
async def serve_echo(ssh: SshTunnel, rules: NetworkRules = LOCAL) -> AsyncIterator[tuple[Tunnel, int]]:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()

    async with await asyncio.start_server(echo, "127.0.0.1") as server:
        with contextlib.closing(Tunnel(ssh, rules)) as tunnel:
            yield tunnel, server.sockets[0].getsockname()[1]


async def send_echo(tunnel: Tunnel, port: int, data: bytes = b"hello") -> None:
    reader, writer = await asyncio.open_connection(sock=await tunnel.open_socket("localhost", port))
    with contextlib.closing(writer):
        writer.write(data)
        assert hashlib.sha256(await reader.readexactly(len(data))).digest() == hashlib.sha256(data).digest()


def list_listening_ports() -> set[int]:
    sockets = psutil.Process().net_connections()
    return {socket.laddr[1] for socket in sockets if socket.status == psutil.CONN_LISTEN and socket.laddr}


def list_sessions(sshd: SshTunnel) -> set[object]:
    return {socket.laddr for socket in psutil.Process().net_connections() if socket.raddr[1:] == (sshd.port,)}


async def test_connections_share_a_session_and_leave_no_port_open(sshd: SshTunnel) -> None:
    of_other_tests = list_sessions(sshd)
    async with serve_echo(sshd) as (tunnel, port):
        before = list_listening_ports()
        await asyncio.gather(*(send_echo(tunnel, port, random.Random(n).randbytes(n << 19)) for n in range(1, 12)))
        assert list_listening_ports() <= before
        assert len(list_sessions(sshd) - of_other_tests) == 1


async def test_a_broken_tunnel_resets_its_connections_and_is_reopened(tmp_path: Path) -> None:
    with run_sshd(tmp_path) as ssh:
        async with serve_echo(ssh) as (tunnel, port):
            reader, writer = await asyncio.open_connection(sock=await tunnel.open_socket("127.0.0.1", port))
            server = find_child(str(tmp_path))
            for session in server.children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    session.kill()
            with contextlib.closing(writer), pytest.raises(ConnectionResetError):
                await reader.read()
            await send_echo(tunnel, port)


async def test_each_fault_has_its_own_message(sshd: SshTunnel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/id_ed25519").write_text(sshd.private_key or "")
    (tmp_path / ".ssh/config").write_text("ProxyCommand false\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    command = ["ssh-keygen", "-q", "-N", "open sesame", "-t", "ecdsa", "-f", "user"]
    await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, check=True)
    with run_sshd(tmp_path, "AllowTcpForwarding=no") as other:
        faults: list[tuple[SshTunnel, NetworkRules, type[CollectError], str]] = [
            (replace(sshd, host_key=other.host_key), LOCAL, Permanent, "not have the expected host key"),
            (replace(sshd, host_key=(tmp_path / "user.pub").read_text()), LOCAL, Permanent, "expected host key"),
            (replace(sshd, host_key=None), LOCAL, Permanent, "host key is missing"),
            (replace(sshd, private_key=None, password="x"), LOCAL, Permanent, "refused the login"),
            (replace(sshd, port=reserve_ports(1)), LOCAL, Retryable, "SSH server .*: Connection refused"),
            (sshd, NetworkRules(), Permanent, "SSH server .* loopback"),
            (other, LOCAL, Permanent, "passphrase"),
            (replace(other, passphrase="open sesame"), LOCAL, Permanent, "does not allow a tunnel"),
        ]
        for ssh, rules, kind, text in faults:
            async with serve_echo(ssh, rules) as (tunnel, port):
                with pytest.raises(kind, match=text):
                    await send_echo(tunnel, port)
    async with serve_echo(sshd, NetworkRules(["127.0.0.1"], ["127.0.0.2"])) as (tunnel, port):
        with pytest.raises(Retryable, match=r"cannot reach 127\.0\.0\.3:.*refused"):
            await tunnel.open_socket("127.0.0.3", port)
        for denied in ("127.0.0.2", "::ffff:127.0.0.2", "2130706434"):
            with pytest.raises(Permanent, match=r"denied|not a valid host"):
                await tunnel.open_socket(denied, port)
        await send_echo(tunnel, port)


@pytest.mark.parametrize(("system", "plugin"), [("mongodb", "mongodb"), ("rabbitmq", "rabbitmq"), ("redis", "redis")])
async def test_a_driver_uses_the_tunnel(
    system: str, plugin: str, sshd: SshTunnel, request: pytest.FixtureRequest
) -> None:
    server = request.getfixturevalue(system)
    options = await prepare_server(f"source {plugin}", server, f"localhost:{URL(server).port}", FOR_EVER)
    with pytest.raises(Permanent, match="expected host key"):
        await read_records(plugin, options, ssh=replace(sshd, host_key=OTHER_KEY))
    assert await read_records(plugin, options | ({"idle_timeout": 1} if plugin == "rabbitmq" else {}), ssh=sshd)


OTHER_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"


# ---- TLS files, with and without a tunnel


async def check_tls_files(plugin: str, options: dict[str, Any], pki: Path, sshd: SshTunnel) -> None:
    """`options` name the server as localhost. It wants a client certificate."""
    by_address = options | {"url": options["url"].replace("localhost", "127.0.0.1")}
    for ssh in (None, sshd):
        assert await read_records(plugin, options, ssh=ssh, tls=read_files(pki))
        with pytest.raises(Permanent, match=r"not trusted .*mismatch"):
            await read_records(plugin, by_address, ssh=ssh, tls=read_files(pki))
        with pytest.raises(Permanent, match="not trusted"):
            await read_records(plugin, options, ssh=ssh, tls=read_files(pki, ca="other"))
    for client in ("", "other"):
        with pytest.raises(CollectError, match=r"client certificate|Access denied" if plugin == "sql" else None):
            await read_records(plugin, options, tls=read_files(pki, client=client))
    with pytest.raises(Permanent, match="does not belong"):
        await read_records(plugin, options, tls=replace(read_files(pki), key=(pki / "other.key").read_text()))


async def check_database(server: str, user_statements: list[str], pki: Path, sshd: SshTunnel) -> None:
    base = ScratchDatabase(server)
    base.run("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t VALUES (1), (2)", *user_statements)
    url = URL(base.url).with_user("client")
    await check_tls_files("sql", {"url": str(url.with_host("localhost")), "table": "t"}, pki, sshd)
    chain_only = {"url": f"{url}?sslmode=verify-ca", "table": "t"}
    assert await read_records("sql", chain_only, tls=read_files(pki)) == base.read_table("t")
    assert await read_records("sql", {"url": base.url, "table": "t", "tls": "off"}, ssh=sshd) == base.read_table("t")


async def test_postgresql_signs_in_with_a_client_certificate(pki: Path, sshd: SshTunnel) -> None:
    with tempfile.TemporaryDirectory() as name:
        key, rules = Path(shutil.copy(pki / "server.key", name)), Path(name, "hba")
        if os.geteuid() == 0:
            shutil.chown(key, "postgres")
        await asyncio.to_thread(rules.write_text, "hostssl all client all cert\nhost all postgres all trust\n")
        files = {"ssl_cert_file": pki / "server.crt", "ssl_key_file": key, "ssl_ca_file": pki / "ca.crt"}
        flags = [f"--{flag}={value}" for flag, value in (files | {"hba_file": rules, "ssl": "on"}).items()]
        with run_postgresql(Path(name), *flags) as server:
            await check_database(server, ["CREATE USER client SUPERUSER"], pki, sshd)


async def test_mariadb_signs_in_with_a_client_certificate(pki: Path, sshd: SshTunnel, tmp_path: Path) -> None:
    flags = f"--ssl-ca={pki}/ca.crt", f"--ssl-cert={pki}/server.crt", f"--ssl-key={pki}/server.key"
    with run_mariadb(tmp_path, *flags) as server:
        await check_database(
            server, ["CREATE USER client@localhost REQUIRE X509", "GRANT SELECT ON *.* TO client@localhost"], pki, sshd
        )


async def test_redis_takes_the_tls_files(pki: Path, sshd: SshTunnel, tmp_path: Path) -> None:
    port = reserve_ports(1)
    files = ("--tls-cert-file", f"{pki}/server.crt", "--tls-key-file", f"{pki}/server.key")
    with run_redis(tmp_path, "--tls-port", str(port), "--tls-ca-cert-file", f"{pki}/ca.crt", *files) as server:
        options = await prepare_server("source redis", server, f"localhost:{port}", FOR_EVER)
        with pytest.raises(Permanent, match="use rediss://"):
            await read_records("redis", options, tls=read_files(pki))
        await check_tls_files("redis", options | {"url": f"rediss://localhost:{port}"}, pki, sshd)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # the driver forgets a failed socket
async def test_mongodb_takes_the_tls_files(pki: Path, sshd: SshTunnel, tmp_path: Path) -> None:
    (tmp_path / "server.pem").write_text((pki / "server.crt").read_text() + (pki / "server.key").read_text())
    flags = "--tlsMode=allowTLS", f"--tlsCertificateKeyFile={tmp_path}/server.pem", f"--tlsCAFile={pki}/ca.crt"
    with run_mongodb(tmp_path, *flags, standalone=True) as server:
        options = await prepare_server("source mongodb", server, f"localhost:{URL(server).port}", FOR_EVER)
        await check_tls_files(
            "mongodb", options | {"url": f"{options['url']}&serverSelectionTimeoutMS=1500"}, pki, sshd
        )


async def test_http_takes_the_tls_files(pki: Path, sshd: SshTunnel) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        if request.path == "/away":
            return web.Response(status=302, headers={"Location": f"https://localhost:{sshd.port}/"})
        return web.json_response([{"id": 1}])

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=pki / "ca.crt")
    context.load_cert_chain(pki / "server.crt", pki / "server.key")
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default since Python 3.13, which our simple CA does not meet
    runner, port = web.ServerRunner(web.Server(respond)), reserve_ports(1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port, ssl_context=context).start()
        await check_tls_files("http", {"url": f"https://localhost:{port}/"}, pki, sshd)
        with pytest.raises(Permanent, match="loopback"):  # the tunnel leads to no other server
            await read_records("http", {"url": f"https://localhost:{port}/away"}, ssh=sshd, tls=read_files(pki))
    finally:
        await runner.cleanup()
