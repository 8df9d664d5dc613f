"""Reads a source file from a URL.

If the server supports range requests and reports a version, each shard reads only its part. Otherwise one shard
downloads the file and reads the copy.

The methods of `WebFile` run in threads. The requests run on the event loop that has the session of the process.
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
from typing import IO, Any, TypeVar

import aiohttp
from yarl import URL

from collect_node.plugin import CollectError, Permanent, PluginContext, Retryable
from collect_node.plugin.faults import Fault
from collect_node.plugin.local_faults import may_refuse_address
from collect_node.plugin.remedies import Phrase
from plugins.files.stores.inputs import FileLocation, StoredFile, build_file_changed_error
from plugins.files.stores.ranged import MIN_BLOCK_BYTES, open_range_reader
from plugins.http.echo import EchoFilter
from plugins.http.fetch import REDIRECT_STATUSES, resolve_redirect
from plugins.http.session import MAX_REDIRECTS
from plugins.http.urls import add_params, parse_url
from plugins.shared.network.net import explain_connection_error
from plugins.shared.options.masking import mask_text, may_contain_secret

Result = TypeVar("Result")

READ_TIMEOUT = 60.0
"""Seconds without a byte after which a request fails. A file that changed within this time has no version."""
BLOCK_BYTES = 1 << 20
OVERLAP = 1 << 14
"""Bytes of the previous block in which a secret may begin. Servers accept no longer headers."""
DISK_RESERVE = 1 << 30
"""Bytes of the disk that a copy leaves free for the node's own data. A smaller copy leaves as much as its own size."""
_SAFE_HEADERS = ("Accept-Encoding", "Range")
_CONTENT_RANGE = re.compile(r"bytes 0-\d+/(\d+)")


class WebFile(FileLocation):
    def __init__(
        self, path: str, headers: Mapping[str, str], params: Mapping[str, str], context: PluginContext
    ) -> None:
        assert context.http is not None, "this host has no HTTP"
        self._url = add_params(parse_url(path), params.items())
        self._headers = {**headers, "Accept-Encoding": "identity"}
        self._http = context.http
        self._loop = asyncio.get_running_loop()
        self._name = str(URL(path).with_user(None).with_query(None).with_fragment(None))
        self._max_download = context.max_download
        self._bound_secrets = EchoFilter(context).bound_secrets
        self._file: StoredFile | None = None
        self._copy: IO[bytes] | None = None

    def list_files(self) -> list[StoredFile]:
        if self._file is None:
            self._file = self._run_on_loop(self._probe_server())
        return [self._file]

    def find_file(self, name: str) -> StoredFile | None:  # noqa: ARG002 -- there is only one
        return self.list_files()[0]

    def close(self) -> None:
        if self._copy is not None:
            self._copy.close()

    def _run_on_loop(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _probe_server(self) -> StoredFile:
        """Request the first bytes. The response shows whether the server supports range requests."""
        async with self._open_response({"Range": f"bytes=0-{MIN_BLOCK_BYTES - 1}"}) as response:
            head = await response.content.read(MIN_BLOCK_BYTES)
            size = _CONTENT_RANGE.fullmatch(response.headers.get("Content-Range", ""))
            version = _get_version(response)
            length = int(size[1]) if size else response.content_length or 0
        supports_ranges = size is not None and version != ""
        return StoredFile(
            name=self._name,
            label=self._url.name or self._url.host or "",
            size=length,
            version=version,
            head=head,
            unsplittable=not supports_ranges,
            open=functools.partial(self._open_range_reader, length, version)
            if supports_ranges
            else self._open_local_copy,
        )

    def _open_range_reader(self, size: int, version: str) -> IO[bytes]:
        return open_range_reader(size, lambda start, end: self._run_on_loop(self._fetch_range(start, end, version)))

    async def _fetch_range(self, start: int, end: int, version: str) -> bytes:
        async with self._open_response({"Range": f"bytes={start}-{end - 1}"}) as response:
            if response.status != 206 or _get_version(response) != version:
                raise build_file_changed_error(self._name, "the file has changed")
            blocks = self._read_blocks(response, end - start, "more than was asked for")
            return b"".join([block async for block in blocks])

    def _open_local_copy(self) -> IO[bytes]:
        if self._copy is None:
            with contextlib.ExitStack() as failed:
                copy = failed.enter_context(tempfile.NamedTemporaryFile())
                self._run_on_loop(self._download_to_file(copy))
                failed.pop_all()
            self._copy = copy
        return open(self._copy.name, "rb")  # noqa: PTH123 -- the caller closes it

    async def _download_to_file(self, file: IO[bytes]) -> None:
        excess = (
            f"more than {self._max_download:,} bytes and no parts of the file, so it is too large to copy; put the "
            "file into a folder or a bucket, or ask an admin to raise [network] max_download and the quotas storage "
            "and bytes_per_day of the tenant"
        )
        async with self._open_response({}) as response:
            async for block in self._read_blocks(response, self._max_download, excess):
                if shutil.disk_usage(file.name).free < min(file.tell(), DISK_RESERVE):
                    raise Retryable(
                        f"{self._name}: the temporary folder of {Phrase('node', 'the node')} has no room for a copy; "
                        f"free some space, or set TMPDIR{Phrase('node-only', ' for the node')}",
                        code="disk",
                    )
                file.write(block)
        file.flush()

    async def _read_blocks(self, response: aiohttp.ClientResponse, limit: int, excess: str) -> AsyncIterator[bytes]:
        """Yield the body, counted after decompression. `excess`: what the server sends beyond `limit`."""
        size = 0
        previous = b""
        async for block in response.content.iter_chunked(BLOCK_BYTES):
            size += len(block)
            if size > limit:
                raise Permanent(f"{self._name}: the server sends {excess}", code="download-size")
            if self._bound_secrets:
                previous = previous[-OVERLAP:] + block
                self._refuse_secrets(previous)
            yield block

    def _refuse_secrets(self, data: bytes) -> None:
        """Raise Permanent for a secret. Positions count bytes, so it cannot be masked as in an API's response."""
        text = data.decode("utf-8", "replace") if may_contain_secret(data, self._bound_secrets) else ""
        if mask_text(text, self._bound_secrets) != text:
            raise Permanent(
                f"{self._name}: the response contains a secret that is bound to hosts; check the URL and headers",
                code="secret",
            )

    @contextlib.asynccontextmanager
    async def _open_response(self, headers: Mapping[str, str]) -> AsyncIterator[aiohttp.ClientResponse]:
        try:
            async with await self._follow_redirects({**self._headers, **headers}) as response:
                if response.status >= 400:
                    raise self._build_status_error(response.status, response.reason or "")
                yield response
        except TimeoutError:
            raise Retryable(f"{self._name}: no answer within {READ_TIMEOUT:g} s", code="timeout") from None
        except (aiohttp.ClientError, OSError) as error:
            raise explain_connection_error(self._name, error) from None

    async def _follow_redirects(self, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Send a GET and follow redirects. Another host gets no headers, because they may contain a secret."""
        url = self._url
        limits = aiohttp.ClientTimeout(total=None, sock_connect=READ_TIMEOUT, sock_read=READ_TIMEOUT)
        for _ in range(MAX_REDIRECTS):
            same_origin = url.origin() == self._url.origin()
            sent = {name: value for name, value in headers.items() if same_origin or name in _SAFE_HEADERS}
            response: aiohttp.ClientResponse = await self._http().get(
                url, headers=sent, timeout=limits, allow_redirects=False
            )
            if response.status not in REDIRECT_STATUSES or "Location" not in response.headers:
                return response
            response.release()
            url = resolve_redirect(url, response.headers["Location"])
        raise Permanent(f"{self._name}: more than {MAX_REDIRECTS} redirects; check the URL", code="redirects")

    def _build_status_error(self, status: int, reason: str) -> CollectError:
        message = f"{self._name}: the server answers {status} {reason}".rstrip()
        if status == 429 or status >= 500:
            return Retryable(message, code=f"http-{status}")
        if status in (401, 403):
            return Permanent(
                f"{message}; {Phrase('http-login', 'if it wants a token, set the option headers')}",
                code="access",
                fault=Fault(may_be_local=may_refuse_address(status)),
            )
        return Permanent(f"{message}; check the URL", code="source-missing")


def _get_version(response: aiohttp.ClientResponse) -> str:
    """Return the ETag or Last-Modified, else "". Some servers mark every response as just modified."""
    if tag := response.headers.get("ETag"):
        return tag
    changed = response.headers.get("Last-Modified", "")
    with contextlib.suppress(ValueError):
        if changed and time.time() - parsedate_to_datetime(changed).timestamp() > READ_TIMEOUT:
            return changed
    return ""
