"""The commands with an SSH tunnel or a Unix socket, and real servers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from collect_node.schema.connections import SshTunnel
from node.commands.terminal.failures import FAILED
from tests.node.commands.cli.connections.commands import collect
from tests.node.running import RunningNode
from tests.plugins.databases import ScratchDatabase

CUT_AFTER = 1 << 20
"""Bytes of one SSH session."""


def create_orders(postgresql: str, rows: int) -> ScratchDatabase:
    base = ScratchDatabase(postgresql)
    base.run(
        "CREATE TABLE orders (id int PRIMARY KEY, note text)",
        f"INSERT INTO orders SELECT n, repeat(md5(n::text), n % 9) FROM generate_series(1, {rows}) n",
    )
    return base


def add_tunneled(name: str, url: str, ssh: SshTunnel, *flags: str, port: int = 0) -> None:
    Path("key").write_text(ssh.private_key or "")
    server = f"{ssh.user}@{ssh.host}:{port or ssh.port}"
    collect("connections", "add", name, url, "--ssh", server, "--ssh-key=key", f"--ssh-host-key={ssh.host_key}", *flags)


@contextlib.asynccontextmanager
async def relay_with_cut(port: int, cuts: list[int]) -> AsyncIterator[int]:
    """Relay connections to this port. Cut the first that has carried `CUT_AFTER` bytes in one direction."""

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        total = 0
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if (total := total + len(data)) > CUT_AFTER and not cuts:
                    cuts.append(total)
                    return
                writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(pass_on(reader, far_writer), pass_on(far_reader, writer))

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        yield server.sockets[0].getsockname()[1]


@pytest.mark.campaign
async def test_a_copy_outlasts_broken_tunnels(postgresql: str, mariadb: str, sshd: SshTunnel) -> None:
    source, sink, cuts = create_orders(postgresql, 20_000), ScratchDatabase(mariadb), (list[int](), list[int]())
    async with relay_with_cut(sshd.port, cuts[0]) as first, relay_with_cut(sshd.port, cuts[1]) as second:
        add_tunneled("shop", source.url, sshd, "--local", port=first)
        add_tunneled("dwh", sink.url, sshd, "--local", port=second)
        await asyncio.to_thread(collect, "copy", "shop", "dwh")
    assert all(cuts)
    assert sink.fetch_rows("SELECT * FROM orders ORDER BY id") == source.fetch_rows("SELECT * FROM orders ORDER BY id")


def test_a_node_uses_a_tunnel_but_no_socket(
    mesh: RunningNode, postgresql: str, sshd: SshTunnel, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = create_orders(postgresql, 5)
    add_tunneled("remote", base.url, sshd)
    assert "orders" in collect("connections", "streams", "remote")
    collect("copy", "remote", "tunneled/", "--save", "task.toml")
    collect("submit", "task.toml", "--wait")
    assert pq.read_table(mesh.root / "tunneled/orders").to_pylist() == base.read_table("orders")
    add_tunneled("lost", "postgresql://me@db.invalid/shop", sshd)
    assert "cannot reach db.invalid:5432" in collect("connections", "test", "lost", code=FAILED)

    [folder] = base.fetch_rows("SHOW unix_socket_directories")[0].values()
    for name, value in {"PGHOST": folder, "PGPORT": postgresql.rpartition(":")[2], "PGUSER": "postgres"}.items():
        monkeypatch.setenv(name, value)
    query = "SELECT inet_client_addr() IS NULL AS is_local"
    assert collect("copy", f"postgresql:///{base.name}", "-", "--query", query) == '{"is_local":true}\n'
    collect("connections", "add", "peer", f"postgresql:///{base.name}")
    assert "does not use the Unix socket" in collect("connections", "test", "peer", code=FAILED)
    for name in ("remote", "lost", "peer"):  # other tests use the same node
        collect("connections", "remove", name)
