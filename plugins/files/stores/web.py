"""Reads a source file from a URL.

If the server supports range requests and reports a version, each shard reads only its part. Otherwise one shard copies
the file and reads the copy.

The methods of the place run in threads. The requests run on the event loop that has the session of the process.
"""

import asyncio
import contextlib
import functools
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Coroutine, Mapping
from email.utils import parsedate_to_datetime
from typing import IO, TYPE_CHECKING, Any, TypeVar

from yarl import URL

from collect_node.plugin import CollectError, Permanent, PluginContext, Retryable
from plugins.files.stores.inputs import File
from plugins.files.stores.ranged import FIRST, ranged
from plugins.http.echo import EchoFilter
from plugins.http.fetch import resolve_redirect
from plugins.masking import mask_text, may_contain
from plugins.net import no_connection

if TYPE_CHECKING:
    import aiohttp

Result = TypeVar("Result")

MOST_REDIRECTS = 5
SILENCE = 60.0
"""Seconds without a byte after which a request fails. A file that changed within this time has no version."""
BLOCK = 1 << 20
OVERLAP = 1 << 14
"""Bytes of the previous block in which a secret may begin. Servers accept no longer headers."""
DISK_RESERVE = 1 << 30
"""Bytes of the disk that a copy leaves free for the node's own data. A smaller copy leaves as much as its own size."""
_SIZE = re.compile(r"bytes 0-\d+/(\d+)")


class WebFile:
    def __init__(self, path: str, headers: Mapping[str, str], context: PluginContext) -> None:
        assert context.http is not None, "this host has no HTTP"
        self._url, self._headers = URL(path), {**headers, "Accept-Encoding": "identity"}
        self._http, self._loop = context.http, asyncio.get_running_loop()
        self._name = str(self._url.with_user(None).with_query(None).with_fragment(None))
        self._max_download, self._bound = context.max_download, EchoFilter(context).bound
        self._file: File | None = None
        self._copy: IO[bytes] | None = None

    def find(self) -> list[File]:
        if self._file is None:
            self._file = self._wait(self._look())
        return [self._file]

    def file(self, name: str) -> File | None:  # noqa: ARG002 -- there is only one
        return self.find()[0]

    def close(self) -> None:
        if self._copy is not None:
            self._copy.close()

    def _wait(self, work: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _look(self) -> File:
        """Ask for the first bytes. The answer shows what the server can do."""
        async with self._get({"Range": f"bytes=0-{FIRST - 1}"}) as answer:
            head = await answer.content.read(FIRST)
            size, version = _SIZE.fullmatch(answer.headers.get("Content-Range", "")), _version(answer)
            length = int(size[1]) if size else answer.content_length or 0
        in_parts = size is not None and version != ""
        return File(
            name=self._name,
            label=self._url.name or self._url.host or "",
            size=length,
            version=version,
            head=head,
            whole=not in_parts,
            open=functools.partial(self._in_parts, length, version) if in_parts else self._copied,
        )

    def _in_parts(self, size: int, version: str) -> IO[bytes]:
        return ranged(size, lambda start, end: self._wait(self._part(start, end, version)))

    async def _part(self, start: int, end: int, version: str) -> bytes:
        async with self._get({"Range": f"bytes={start}-{end - 1}"}) as answer:
            if answer.status != 206 or _version(answer) != version:
                raise Permanent(f"{self._name}: the file has changed; submit the task again", code="source-changed")
            return b"".join(
                [block async for block in self._read_blocks(answer, end - start, "more than was asked for")]
            )

    def _copied(self) -> IO[bytes]:
        if self._copy is None:
            with contextlib.ExitStack() as failed:
                copy = failed.enter_context(tempfile.NamedTemporaryFile())
                self._wait(self._download(copy))
                failed.pop_all()
            self._copy = copy
        return open(self._copy.name, "rb")  # noqa: PTH123 -- the caller closes it

    async def _download(self, file: IO[bytes]) -> None:
        excess = (
            f"more than {self._max_download:,} bytes and no parts of the file, so it is too large to copy; put the "
            "file into a folder or a bucket, or ask an admin to raise [network] max_download and the quotas storage "
            "and bytes_per_day of the tenant"
        )
        async with self._get({}) as answer:
            async for block in self._read_blocks(answer, self._max_download, excess):
                if shutil.disk_usage(file.name).free < min(file.tell(), DISK_RESERVE):
                    raise Retryable(
                        f"{self._name}: the temporary folder of the node has no room for a copy; free some space, or "
                        "set TMPDIR for the node",
                        code="disk",
                    )
                file.write(block)
        file.flush()

    async def _read_blocks(self, answer: "aiohttp.ClientResponse", limit: int, excess: str) -> AsyncIterator[bytes]:
        """Yield the body, counted after decompression. `excess`: what the server sends beyond `limit`."""
        size, previous = 0, b""
        async for block in answer.content.iter_chunked(BLOCK):
            size += len(block)
            if size > limit:
                raise Permanent(f"{self._name}: the server sends {excess}", code="download-size")
            if self._bound:
                previous = previous[-OVERLAP:] + block
                self._refuse_secrets(previous)
            yield block

    def _refuse_secrets(self, data: bytes) -> None:
        """Positions in a file count bytes, so a secret cannot be masked as in the response of an API."""
        text = data.decode("utf-8", "replace") if may_contain(data, self._bound) else ""
        if mask_text(text, self._bound) != text:
            raise Permanent(
                f"{self._name}: the response contains a secret that is bound to hosts; check the URL and headers",
                code="secret",
            )

    @contextlib.asynccontextmanager
    async def _get(self, headers: Mapping[str, str]) -> "AsyncIterator[aiohttp.ClientResponse]":
        import aiohttp

        try:
            async with await self._answer({**self._headers, **headers}) as answer:
                if answer.status >= 400:
                    raise self._refused(answer.status, answer.reason or "")
                yield answer
        except TimeoutError:
            raise Retryable(f"{self._name}: no answer within {SILENCE:g} s", code="timeout") from None
        except (aiohttp.ClientError, OSError) as error:
            raise no_connection(self._name, error) from None

    async def _answer(self, headers: Mapping[str, str]) -> "aiohttp.ClientResponse":
        """Follows redirects. Another host gets no headers, because they may contain a secret."""
        import aiohttp

        url, limits = self._url, aiohttp.ClientTimeout(total=None, sock_connect=SILENCE, sock_read=SILENCE)
        for _ in range(MOST_REDIRECTS):
            known = url.origin() == self._url.origin()
            sent = {name: value for name, value in headers.items() if known or name in _OWN}
            request = self._http().get(url, headers=sent, timeout=limits, allow_redirects=False)
            answer: aiohttp.ClientResponse = await request
            if answer.status not in (301, 302, 303, 307, 308) or "Location" not in answer.headers:
                return answer
            answer.release()
            url = resolve_redirect(url, answer.headers["Location"])
        raise Permanent(f"{self._name}: more than {MOST_REDIRECTS} redirects; check the URL", code="redirects")

    def _refused(self, status: int, reason: str) -> CollectError:
        said = f"{self._name}: the server answers {status} {reason}".rstrip()
        if status == 429 or status >= 500:
            return Retryable(said, code="unreachable")
        if status in (401, 403):
            return Permanent(f"{said}; if it wants a token, set the option headers", code="access")
        return Permanent(f"{said}; check the URL", code="source-missing")


_OWN = ("Accept-Encoding", "Range")


def _version(answer: "aiohttp.ClientResponse") -> str:
    """A version of the content; "" if the server reports none. Some servers mark every response as just modified."""
    if tag := answer.headers.get("ETag"):
        return tag
    with contextlib.suppress(ValueError):
        changed = answer.headers.get("Last-Modified", "")
        if changed and time.time() - parsedate_to_datetime(changed).timestamp() > SILENCE:
            return changed
    return ""
