"""Remote stores that are empty at the start of each test: SeaweedFS, Azurite and OpenSSH."""

import os
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.schema.connections import SshTunnel
from plugins.files.stores.bucket import S3, Bucket
from plugins.files.stores.bucket_store import BucketStore
from plugins.files.stores.clouds import Azure
from plugins.files.stores.sftp import Sftp, SftpServer
from plugins.files.stores.sftp_store import SftpStore
from tests.support.servers import AZURE_KEY, open_bucket

PLACES = ("s3", "azurite", "sshd")
"""The fixtures of their servers."""


class Place:
    """`base`: the URL of its top folder. `options`: what a plugin needs besides `path`."""

    base: str
    options: dict[str, Any]
    _objects: Any

    @property
    def tables(self) -> dict[str, Any]:
        """The options as plain values."""
        return dict(msgspec.to_builtins(self.options))

    def put(self, path: str, data: bytes) -> None:
        self._objects.put(path, data)

    def list_names(self, folder: str = "") -> list[str]:
        return [meta["path"] for meta in self._objects.list(folder or None).collect()]

    def read_files(self, folder: str = "") -> dict[str, bytes]:
        """Read all files below a folder, without our own code."""
        paths = self.list_names(folder)
        return {path.removeprefix(folder).lstrip("/"): bytes(self._objects.get(path).bytes()) for path in paths}

    def download(self, folder: str, to: Path) -> None:
        for name, data in self.read_files(folder).items():
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            (to / name).write_bytes(data)

    def open_store(self, folder: str) -> Any:
        return BucketStore(Bucket(f"{self.base}/{folder}", *self.options.values(), ""))  # type: ignore[call-arg]  # one

    def _clear(self) -> None:
        self._objects.delete(self.list_names())


class Files(Place):
    """The bucket `files`. `access`: the options of a plugin."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.access = S3(endpoint=url, access_key="me", secret_key="secret")
        self.base, self.options, self._objects = "s3://files", {"s3": self.access}, open_bucket(url)
        self._clear()


class Container(Place):
    def __init__(self, url: str) -> None:
        from obstore.store import AzureStore

        self.base, self.options = "az://files", {"azure": Azure(account="acct", account_key=AZURE_KEY, endpoint=url)}
        self._objects = AzureStore(
            "files", account_name="acct", account_key=AZURE_KEY, endpoint=url, client_options={"allow_http": True}
        )
        self._clear()


class SftpFolder(Place):
    def __init__(self, ssh: SshTunnel, folder: Path) -> None:
        self.folder, self.base = folder, f"sftp://{ssh.user}@{ssh.host}:{ssh.port}{folder}"
        self.options = {"sftp": Sftp(host_key=ssh.host_key or "", private_key=ssh.private_key or "")}

    def put(self, path: str, data: bytes) -> None:
        """The file looks old, so that no source waits for the end of its upload."""
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_bytes(data)
        os.utime(self.folder / path, (time.time() - 100_000,) * 2)

    def list_names(self, folder: str = "") -> list[str]:
        return [f"{parent}/{name}" for parent, _, names in os.walk(self.folder / folder) for name in names]

    def read_files(self, folder: str = "") -> dict[str, bytes]:
        files = (file for file in (self.folder / folder).rglob("*") if file.is_file())
        return {str(file.relative_to(self.folder / folder)): file.read_bytes() for file in files}

    def open_store(self, folder: str) -> Any:
        return SftpStore(SftpServer(f"{self.base}/{folder}", self.options["sftp"], ""))


def open_place(request: pytest.FixtureRequest, name: str) -> Place:
    server = request.getfixturevalue(name)
    if name == "sshd":
        return SftpFolder(server, request.getfixturevalue("tmp_path_factory").mktemp("sftp"))
    return Files(server) if name == "s3" else Container(server)


@pytest.fixture(params=PLACES)
def remote(request: pytest.FixtureRequest) -> Place:
    return open_place(request, request.param)


@pytest.fixture
def bucket(s3: str) -> Files:
    return Files(s3)
