"""Connects to an SFTP server, and finds and reads source files on it.

File plugins call their stores from threads, and asyncssh needs an event loop. So each process runs one more loop, in a
thread of its own, and keeps one SSH session there for each login. No call is repeated here: after a break, the result
of a call is unknown, and the plugin finds it out in its next attempt.
"""

import asyncio
import contextlib
import errno
import functools
import os
import re
import stat
import threading
import zlib
from collections.abc import Awaitable, Callable, Iterator
from typing import IO, TYPE_CHECKING, Annotated, TypeVar
from urllib.parse import unquote

import msgspec

from collect_node._plugin.options import InvalidOption, MaybeSecret, Secret, about, check_url
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.tree import get_fixed_prefix, is_pattern, matches_pattern
from collect_node.plugin import Permanent, PluginContext, Retryable
from collect_node.schema.connections import SshTunnel
from plugins.files.stores.inputs import (
    FileLocation,
    StoredFile,
    build_missing_file_error,
    suggest_similar_name,
    translate_read_errors,
)
from plugins.files.stores.ranged import open_range_reader
from plugins.shared.network.net import resolve_host
from plugins.shared.network.tunnel import SshSession

if TYPE_CHECKING:
    from asyncssh import SFTPAttrs, SFTPClient, SSHClientConnection

CALL_TIMEOUT = 120.0
"""Seconds for one call, which transfers up to 8 MiB."""
MAX_DEPTH = 64
"""The most levels of folders that `**` follows."""
_HOST_KEY = re.compile(r"^\s*(?:[^#@\s]\S* )?((?:ssh|ecdsa|sk)-\S+ AAAA\S+)", re.MULTILINE)
"""`ssh-keyscan` prints the host before each key."""

Result = TypeVar("Result")


class Sftp(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to sign in, if `path` has the form `sftp://user@host/folder`."""

    host_key: Annotated[
        MaybeSecret,
        about("The public key that the server must present. Several: one on each line.", "ssh-ed25519 AAAAC3Nz..."),
    ] = ""
    password: Annotated[Secret, about("The password of the user.", {"secret": "SFTP_PASSWORD"})] = ""
    private_key: Annotated[Secret, about("The contents of the user's key file.", {"secret": "SFTP_KEY"})] = ""
    passphrase: Annotated[Secret, about("The passphrase of that key.", {"secret": "SFTP_PASSPHRASE"})] = ""

    def check_complete(self) -> None:
        """Raise Permanent if the server or the user cannot be authenticated."""
        if not self.host_key:
            raise Permanent(
                "the task has no host key, so the SFTP server cannot be verified; "
                "set host_key in the table sftp; `ssh-keyscan HOST` prints it, and the server's admin confirms it",
                code="ssh",
            )
        if not (self.password or self.private_key):
            raise Permanent("the SFTP login is missing; set password or private_key in the table sftp", code="ssh")


def parse_sftp_url(url: str) -> tuple[SshTunnel, str, str]:
    """Return the server with the user, the URL of the folder `/` or `/~/`, and the path below it.

    Raises InvalidOption.
    """
    authority, _, path = url.removeprefix("sftp://").partition("/")
    example = "sftp://user@host/folder"
    if ":" in authority.rpartition("@")[0]:
        raise InvalidOption("path", "contains a password", remedy="remove it, and set password in the table sftp")
    parts = check_url("path", f"sftp://{authority}", ("sftp",), example)
    try:
        server = SshTunnel(host=parts.hostname or "", port=parts.port or 22, user=unquote(parts.username or ""))
    except ValueError:
        raise InvalidOption("path", "has an invalid port", remedy=f"write it as {example}") from None
    if not server.user:
        raise InvalidOption("path", "names no user", remedy=f"write it as {example}")
    home = "~/" if f"{path}/".startswith("~/") else ""
    return server, f"sftp://{authority}/{home}", path[len(home) :].lstrip("/")


@functools.cache
def _start_loop(_pid: int) -> tuple[asyncio.AbstractEventLoop, dict[tuple[SshTunnel, str], "_SftpSession"]]:
    """Return the loop of this process, and its sessions by login and address. Only that loop may use them."""
    loop = asyncio.SelectorEventLoop()
    threading.Thread(target=loop.run_forever, name="sftp", daemon=True).start()
    return loop, {}


class _SftpSession(SshSession):
    _client: "tuple[SSHClientConnection, SFTPClient] | None" = None

    def __init__(self, ssh: SshTunnel, address: str) -> None:
        super().__init__(ssh, None, address)
        self._starting = asyncio.Lock()

    async def call(self, function: "Callable[[SFTPClient], Awaitable[Result]]") -> Result:
        import asyncssh

        self._add_user()
        session = None
        try:
            session = await self._ensure_session()
            async with asyncio.timeout(CALL_TIMEOUT):
                return await function(await self._ensure_client(session))
        except (asyncssh.Error, OSError) as error:
            is_lost = isinstance(error, asyncssh.SFTPConnectionLost | asyncssh.SFTPNoConnection)
            if session is None or (isinstance(error, asyncssh.SFTPError) and not is_lost):
                raise
            session.abort()
            problem = f"no answer within {CALL_TIMEOUT:g} seconds" if isinstance(error, TimeoutError) else error
            raise Retryable(f"the connection to {self._label} was lost ({problem})", code="unreachable") from None
        finally:
            self._remove_user()

    def _suggest_host_key(self) -> str:
        return f"{Phrase('sftp-host-key', 'set the new host_key in the table sftp')}, or "

    async def _ensure_client(self, session: "SSHClientConnection") -> "SFTPClient":
        import asyncssh

        async with self._starting:
            if self._client is None or self._client[0] is not session:
                try:
                    self._client = session, await session.start_sftp_client(path_errors="surrogateescape")
                except asyncssh.ChannelOpenError as error:
                    if session.is_closed():
                        raise
                    raise Permanent(
                        f"{self._label} does not offer SFTP to this user ({error}); ask its admin", code="ssh"
                    ) from None
            return self._client[1]


class SftpServer:
    """A connection. `base`: the URL of the folder to which paths are relative. `path`: what follows it in the URL.

    `connection_url`: the URL of the task's connection, if any. No symbolic link may lead out of its folder.
    Methods block. They raise FileNotFoundError, and CollectError for all else.
    """

    def __init__(self, url: str, options: Sftp, address: str, connection_url: str = "") -> None:
        server, self.base, self.path = parse_sftp_url(url)
        credentials = {name: value or None for name, value in msgspec.structs.asdict(options).items()}
        credentials["host_key"] = "\n".join(_HOST_KEY.findall(options.host_key))
        self._key = msgspec.structs.replace(server, **credentials), address or server.host
        self._top = "./" if self.base.endswith("/~/") else "/"
        self._connection_url = connection_url

    def call(self, path: str, function: "Callable[[SFTPClient, str], Awaitable[Result]]", action: str) -> Result:
        """Call a function with the client and the server's name for a path. `action`: such as "read", for errors."""
        loop, sessions = _start_loop(os.getpid())

        async def call_inside_folder(client: "SFTPClient") -> Result:
            await self._require_inside_connection(client, path)
            return await function(client, self.locate(path))

        async def call_in_session() -> Result:
            session = sessions.get(self._key) or sessions.setdefault(self._key, _SftpSession(*self._key))
            return await session.call(call_inside_folder)

        with self._translate_errors(path, action):
            return asyncio.run_coroutine_threadsafe(call_in_session(), loop).result()

    async def _require_inside_connection(self, client: "SFTPClient", path: str) -> None:
        if not self._connection_url:
            return
        folder = self.locate(parse_sftp_url(self._connection_url)[2])
        if folder == "/":
            return
        top, target = await asyncio.gather(_resolve_links(client, folder), _resolve_links(client, self.locate(path)))
        if not f"{target}/".startswith(f"{top.rstrip('/')}/"):
            raise Permanent(
                f"{self.base}{path} lies outside the connection, because a symbolic link leads elsewhere; "
                "remove the link, or use a connection whose URL covers its target",
                code="path",
            )

    def locate(self, path: str) -> str:
        return self._top + path

    def stat_file(self, path: str) -> "SFTPAttrs | None":
        """Describe a file, following links. Returns None if it is missing, or is no regular file."""
        with contextlib.suppress(FileNotFoundError):
            status = self.call(path, lambda client, remote_path: client.stat(remote_path), "read")
            return status if stat.S_ISREG(status.permissions or stat.S_IFREG) else None
        return None

    def list_entries(self, folder: str) -> "dict[str, SFTPAttrs]":
        """Describe the entries of a folder, without following links. A missing folder has none."""
        with contextlib.suppress(FileNotFoundError):
            listing = self.call(folder, lambda client, remote_path: client.readdir(remote_path), "listed")
            entries = {str(entry.filename): entry.attrs for entry in listing}
            return {name: status for name, status in entries.items() if name not in ("", ".", "..") and "/" not in name}
        return {}

    def open_file(self, path: str, status: "SFTPAttrs", *, may_grow: bool = False) -> IO[bytes]:
        """Open a file for reading. If it no longer has this status, reading raises Retryable."""

        async def read_block(client: "SFTPClient", remote_path: str, start: int, end: int) -> bytes:
            async with client.open(remote_path, "rb") as file:
                data = b""
                while len(data) < end - start and (more := await file.read(end - start - len(data), start + len(data))):
                    data += more  # type: ignore[operator]  # the file is binary
                now = await file.stat()
            has_grown = may_grow and (now.size or 0) > (status.size or 0)
            if (now.size, now.mtime) != (status.size, status.mtime) and not has_grown:
                raise Retryable(f"{self.base}{path}: the file changed while it was read", code="source-changed")
            return data

        def read_range(start: int, end: int) -> bytes:
            return self.call(path, lambda client, remote_path: read_block(client, remote_path, start, end), "read")

        return open_range_reader(status.size or 0, read_range)

    @contextlib.contextmanager
    def _translate_errors(self, path: str, action: str) -> Iterator[None]:
        import asyncssh

        where = f"{self.base}{path} cannot be {action}"
        try:
            yield
        except (asyncssh.SFTPNoSuchFile, asyncssh.SFTPNoSuchPath):
            raise FileNotFoundError(errno.ENOENT, "no such file", self.base + path) from None
        except asyncssh.SFTPPermissionDenied:
            hint = "; a path that begins with /~/ is in the user's home folder" if self._top == "/" else ""
            raise Permanent(f"{where}: permission denied; check the path{hint}", code="access") from None
        except asyncssh.SFTPOpUnsupported as error:
            raise Permanent(f"{where}: the server does not support this ({error.reason})", code="store") from None
        except asyncssh.SFTPError as error:
            if action != "written":
                raise Retryable(f"{where}: the server answers {error.reason!r}", code="store") from None
            # OpenSSH has no status for a full disk
            raise Retryable(
                f"{where}: the server answers {error.reason!r}, so "
                "its disk is probably full, or the user's quota is used up; free some space",
                code="disk-full",
            ) from None


async def _resolve_links(client: "SFTPClient", path: str) -> str:
    """Return the real path on the server. Its last parts need not exist."""
    import asyncssh

    try:
        return str(await client.realpath(path))
    except (asyncssh.SFTPNoSuchFile, asyncssh.SFTPNoSuchPath):
        parent, slash, name = path.rstrip("/").rpartition("/")
        if not slash:
            raise
        return f"{(await _resolve_links(client, parent or '/')).rstrip('/')}/{name}"


async def open_server(context: PluginContext, url: str, options: Sftp) -> SftpServer:
    """Prepare a connection. Raises CollectError if the node may not connect to the server."""
    options.check_complete()
    server = parse_sftp_url(url)[0]
    address = await resolve_host(context.network, server.host, server.port)
    return SftpServer(url, options, address, context.internal.connection_url)


class SftpFiles(FileLocation):
    """The files of a path such as `sftp://user@host/sales/*.csv`. `may_grow`: growth during a read is no error."""

    def __init__(self, server: SftpServer, *, may_grow: bool = False) -> None:
        self._server = server
        self._may_grow = may_grow
        self._pattern = "/".join(part for part in server.path.split("/") if part not in ("", "."))
        self._prefix = get_fixed_prefix(self._pattern)

    def list_files(self) -> list[StoredFile]:
        path = self._server.base + self._pattern
        if file := self.find_file(path):
            return [file]
        pattern = self._pattern.removeprefix(self._prefix)
        if is_pattern(pattern) and (files := list(self._find_matches("", pattern))):
            return files
        hint = suggest_similar_name(pattern, self._server.list_entries(self._prefix))
        raise build_missing_file_error(path, hint, awaits_files=is_pattern(pattern) and self._has_folder())

    def _has_folder(self) -> bool:
        with contextlib.suppress(FileNotFoundError):
            self._server.call(self._prefix, lambda client, remote_path: client.stat(remote_path), "listed")
            return True
        return False

    def find_file(self, name: str) -> StoredFile | None:
        path = name.removeprefix(self._server.base)
        status = self._server.stat_file(path)
        return None if status is None else self._describe_file(path, status)

    def list_names(self, limit: int) -> list[str]:
        with translate_read_errors(self._server.base + self._prefix):
            self._server.call(self._prefix, lambda client, remote_path: client.stat(remote_path), "listed")
        entries = sorted(self._server.list_entries(self._prefix).items())
        return [f"{name}/" if stat.S_ISDIR(status.permissions or 0) else name for name, status in entries[:limit]]

    def _find_matches(self, folder: str, pattern: str) -> Iterator[StoredFile]:
        """Search a folder below the fixed ones. As on a local disk, wildcards follow no links to folders."""
        parts = pattern.split("/")
        depth = folder.count("/") + 1
        if depth > MAX_DEPTH:
            raise Permanent(f"{self._server.base}{self._prefix}: has over {MAX_DEPTH} levels of folders", code="path")
        for name, status in sorted(self._server.list_entries(self._prefix + folder).items()):
            path = folder + name
            mode = status.permissions or stat.S_IFREG
            if stat.S_ISDIR(mode):
                if any(matches_pattern(f"{path}/x", "/".join([*parts[:end], "*"])) for end in _list_ends(parts)):
                    yield from self._find_matches(f"{path}/", pattern)
            elif matches_pattern(path, pattern):
                target = status if stat.S_ISREG(mode) else self._server.stat_file(self._prefix + path)
                if target is not None:
                    yield self._describe_file(self._prefix + path, target)

    def _describe_file(self, path: str, status: "SFTPAttrs") -> StoredFile:
        if status.size is None:
            raise Permanent(f"{self._server.base}{path}: the server does not tell its size", code="source-unreadable")
        stamp = f"{status.size}-{status.mtime}"
        return StoredFile(
            name=self._server.base + path,
            label=path.removeprefix(self._prefix),
            size=status.size,
            open=lambda: self._server.open_file(path, status, may_grow=self._may_grow),
            modified_at=status.mtime or 0.0,
            inode=zlib.crc32(stamp.encode()),
            stamp=stamp,
            is_remote=True,
        )


def _list_ends(parts: list[str]) -> range:
    """Return the lengths of the beginnings of a pattern that stand for folders."""
    return range(1, len(parts) + (parts[-1] == "**"))
