"""Where file sinks write on an SFTP server.

A file is uploaded under a hidden name and then renamed. The rename of SFTP fails if the new name exists, so exactly one
of several writers creates a name. Replacing a file in one step needs the extension `posix-rename` of OpenSSH.
"""

import contextlib
import errno
import io
import secrets
import stat
from collections.abc import Callable, Iterable
from typing import IO, TYPE_CHECKING

from collect_node.plugin import CollectError, Permanent
from plugins.files.stores.bucket_store import UPLOAD_PART_BYTES, NewObject
from plugins.files.stores.sftp import SftpServer
from plugins.files.stores.store import FileStore, check_file_name, list_removable_parents

if TYPE_CHECKING:
    from asyncssh import SFTPClient


class SftpStore(FileStore):
    def __init__(self, server: SftpServer) -> None:
        self._server = server
        self._prefix = f"{server.path.strip('/')}/".lstrip("/")

    def read_file(self, name: str) -> bytes | None:
        async def read_whole(client: "SFTPClient", remote_path: str) -> bytes:
            async with client.open(remote_path, "rb") as file:
                data: bytes = await file.read()
                return data

        with contextlib.suppress(FileNotFoundError):
            return self._server.call(self._locate(name), read_whole, "read")
        return None

    def create_exclusive(self, name: str, data: bytes) -> bool:
        async def rename_if_free(client: "SFTPClient", remote_path: str) -> bool:
            import asyncssh

            try:
                await client.rename(self._server.locate(self._locate(temp)), remote_path)
            except asyncssh.SFTPError:
                if await client.exists(remote_path):
                    return False
                raise
            return True

        temp = self._upload_beside(name, data)
        won = False
        try:
            won = self._server.call(self._locate(name), rename_if_free, "created")
        finally:
            if not won:
                self._discard_file(temp)
        return won

    def replace_file(self, name: str, data: bytes) -> None:
        if not self.move_file(self._upload_beside(name, data), name):
            raise FileNotFoundError(errno.ENOENT, "its folder was removed", name)

    def start_file(self, name: str) -> NewObject:
        return NewObject(self, name)

    def upload_file(self, name: str, file: IO[bytes]) -> None:
        try:
            self._upload(name, file)
        except FileNotFoundError:
            self.make_folder(name.rpartition("/")[0])
            self._upload(name, file)

    def open_file(self, name: str) -> IO[bytes]:
        if (status := self._server.stat_file(self._locate(name))) is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        return self._server.open_file(self._locate(name), status)

    def get_size(self, name: str) -> int | None:
        status = self._server.stat_file(self._locate(name))
        return None if status is None else status.size

    def list_files(self, folder: str = "") -> list[str]:
        return self._list_names(folder, stat.S_ISREG)

    def list_folders(self, folder: str = "") -> list[str]:
        return self._list_names(folder, stat.S_ISDIR)

    def make_folder(self, folder: str) -> None:
        self._server.call(self._locate(folder).rstrip("/"), _make_folders, "written")

    def move_file(self, name: str, to: str) -> bool:
        async def rename(client: "SFTPClient", remote_path: str) -> None:
            import asyncssh

            try:
                await client.posix_rename(self._server.locate(self._locate(name)), remote_path)
            except asyncssh.SFTPOpUnsupported:
                raise Permanent(
                    f"{self._server.base}: "
                    "the server cannot replace a file in one step (posix-rename), so rows could be lost; "
                    "write to another server",
                    code="store",
                ) from None

        for _ in range(10):  # another node may remove the empty folder
            with contextlib.suppress(FileNotFoundError):
                self._server.call(self._locate(to), rename, "replaced")
                return True
            if not self.has_file(name):
                break
            self.make_folder(to.rpartition("/")[0])
        return False

    def remove_files(self, names: Iterable[str]) -> None:
        for name in filter(None, names):
            with contextlib.suppress(FileNotFoundError):
                self._server.call(self._locate(name), lambda client, remote_path: client.remove(remote_path), "removed")
            for parent in list_removable_parents(name):
                self._remove_if_empty(parent)

    def remove_folder(self, folder: str) -> None:
        for name in self.list_folders(folder):
            self.remove_folder(f"{folder}/{name}")
        self.remove_files([f"{folder}/{name}" for name in self.list_files(folder)])
        self._remove_if_empty(folder)

    def close(self) -> None:
        """Do nothing: the session is shared, and closes itself when it is idle."""

    def _locate(self, name: str) -> str:
        return self._prefix + "/".join(map(check_file_name, name.split("/")))

    def _list_names(self, folder: str, has_type: Callable[[int], bool]) -> list[str]:
        entries = self._server.list_entries(self._locate(folder))
        return sorted(name for name, status in entries.items() if has_type(status.permissions or stat.S_IFREG))

    def _remove_if_empty(self, folder: str) -> None:
        async def remove(client: "SFTPClient", remote_path: str) -> None:
            import asyncssh

            with contextlib.suppress(asyncssh.SFTPError):
                await client.rmdir(remote_path)

        self._server.call(self._locate(folder), remove, "removed")

    def _upload_beside(self, name: str, data: bytes) -> str:
        """Upload into the folder of a file, under a hidden name, which is returned. The folder must exist."""
        temp = f"{name.rpartition('/')[0]}/.{secrets.token_hex(8)}.new".lstrip("/")
        self._upload(temp, io.BytesIO(data))
        return temp

    def _upload(self, name: str, file: IO[bytes]) -> None:
        """Create a durable file, with one call for each block. If the disk is full, the file is removed."""

        async def write_block(client: "SFTPClient", remote_path: str) -> None:
            import asyncssh

            async with client.open(remote_path, "r+b" if start else "wb") as target:
                await target.write(block, start)
                if start + len(block) == size:
                    with contextlib.suppress(asyncssh.SFTPOpUnsupported):
                        await target.fsync()

        size = file.seek(0, io.SEEK_END)
        file.seek(0)
        try:
            for start in range(0, size or 1, UPLOAD_PART_BYTES):  # noqa: B007 -- `write_block` uses it
                block = file.read(UPLOAD_PART_BYTES)
                self._server.call(self._locate(name), write_block, "written")
        except CollectError as error:
            if error.code == "disk-full":
                self._discard_file(name)
            raise

    def _discard_file(self, name: str) -> None:
        with contextlib.suppress(CollectError, FileNotFoundError):  # report the first error, not this one
            self._server.call(self._locate(name), lambda client, remote_path: client.remove(remote_path), "removed")


async def _make_folders(client: "SFTPClient", path: str) -> None:
    """Create a folder and its missing parents. Other nodes may do the same."""
    import asyncssh

    if not path or await client.isdir(path):
        return
    await _make_folders(client, path.rpartition("/")[0])
    try:
        await client.mkdir(path)
    except asyncssh.SFTPError:
        if await client.isfile(path):
            raise Permanent(
                f"{path} on the SFTP server is a file; choose another path", code="sink-unwritable"
            ) from None
        if not await client.isdir(path):
            raise
