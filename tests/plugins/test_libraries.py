"""Libraries that do their own I/O reach no file, address or variable that the task may not use."""

import asyncio
import contextlib
import struct
from pathlib import Path

import asyncssh
import bson
import pytest
from aiohttp import test_utils, web
from msgspec.structs import replace

from collect_node.plugin import Permanent
from collect_node.plugin.testing import make_context
from collect_node.schema.connections import SshTunnel
from plugins.files.stores.bucket import S3, Bucket, check_network
from plugins.files.stores.sftp import SftpServer
from plugins.files.stores.sftp_store import SftpStore
from plugins.mongodb.connection import MongoConnection, MongoOptions, translate_mongo_errors
from plugins.shared.network.net import NetworkRules
from plugins.shared.network.tunnel import Tunnel
from tests.plugins.buckets import SftpFolder

LOCAL = NetworkRules(allow=["127.0.0.1"])


@pytest.mark.slow
def test_a_symbolic_link_cannot_leave_an_sftp_connection(sshd: SshTunnel, tmp_path: Path) -> None:
    place = SftpFolder(sshd, tmp_path)
    place.put("other/private", b"private")
    place.put("shop/own", b"own")
    for name, target in {"inner": "own", "file": "../other/private", "folder": "../other"}.items():
        (tmp_path / "shop" / name).symlink_to(target)
    store = SftpStore(SftpServer(f"{place.base}/shop", place.options["sftp"], "", f"{place.base}/shop"))
    store.make_folder("new/deep")
    store.replace_file("new/deep/file", b"new")
    assert [store.read_file(name) for name in ("inner", "new/deep/file", "absent/file")] == [b"own", b"new", None]
    for name in ("file", "folder/private"):
        with pytest.raises(Permanent, match="lies outside the connection"):
            store.read_file(name)
    with pytest.raises(Permanent, match="lies outside the connection"):
        store.make_folder("folder/new/deep")
    assert place.read_files("other") == {"private": b"private"}


@pytest.mark.parametrize("has_proxy", [False, True])
async def test_a_bucket_uses_only_the_proxy_of_the_node(monkeypatch: pytest.MonkeyPatch, *, has_proxy: bool) -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(body=b"data", headers={"ETag": "1", "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"})

    for name in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    async with test_utils.RawTestServer(answer) as server:
        url = str(server.make_url("")).rstrip("/")
        options = S3(endpoint="http://store.invalid" if has_proxy else url)
        context = replace(make_context(options), network=NetworkRules(proxy=url) if has_proxy else LOCAL)
        bucket = Bucket("s3://files/", options, await check_network(context, options))
        assert await asyncio.to_thread(lambda: bytes(bucket.store.get("x").bytes())) == b"data"


@pytest.mark.slow
async def test_ssh_uses_nothing_of_the_account(
    sshd: SshTunnel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/config").write_text(f"ProxyCommand touch {tmp_path}/ran\n")
    (tmp_path / ".ssh/id_ed25519").write_text(sshd.private_key or "")
    (tmp_path / ".ssh/known_hosts").write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    other_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
    for ssh, error in (
        (replace(sshd, private_key=None), "refused the login"),
        (replace(sshd, host_key=other_key), "host key"),
    ):
        with contextlib.closing(Tunnel(ssh, LOCAL)) as tunnel, pytest.raises(Permanent, match=error):
            await tunnel.open_socket("127.0.0.1", sshd.port)
    assert not (tmp_path / "ran").exists()


async def test_a_forbidden_member_of_a_replica_set_is_not_contacted() -> None:
    contacted = set()

    async def answer_hello(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = writer.get_extra_info("sockname")
        contacted.add(host)
        members = [f"127.0.0.1:{port}", f"127.0.0.2:{port}"]
        hello = bson.encode({"ok": 1, "setName": "s", "secondary": True, "hosts": members, "maxWireVersion": 21})
        with contextlib.suppress(asyncio.IncompleteReadError, OSError), contextlib.closing(writer):
            while True:
                length, request, _, operation = struct.unpack("<4i", await reader.readexactly(16))
                await reader.readexactly(length - 16)
                is_message = operation == 2013  # OP_MSG; the first request may be an OP_QUERY
                body = (bytes(5) if is_message else struct.pack("<iqii", 0, 0, 0, 1)) + hello
                writer.write(struct.pack("<4i", 16 + len(body), 1, request, operation if is_message else 1) + body)

    async with await asyncio.start_server(answer_hello, "127.0.0.1", 0) as seed:
        port = seed.sockets[0].getsockname()[1]
        async with await asyncio.start_server(answer_hello, "127.0.0.2", port):
            url = f"mongodb://127.0.0.1:{port}/shop?serverSelectionTimeoutMS=3000"
            options = MongoOptions(url=url, collection="t")
            connection = MongoConnection(options, LOCAL)
            with pytest.raises(Permanent, match=r"127\.0\.0\.2, which is loopback"), translate_mongo_errors(options):
                await connection.list_collections()
            await connection.close()
            await asyncio.sleep(0.1)
    assert contacted == {"127.0.0.1"}
