"""Reads a source file from a URL, under the rules of `plugins.http`.

The first request asks for the beginning of the file. If the server supports range requests and reports a version, each
shard then reads only its part. Otherwise one shard downloads the file and reads the copy.

A small file is kept in memory. The jobs of a full run share it if they are in one process, so it takes one request.
It does not go into the cache of the mesh, which would write values to a disk before a transform has masked them.

Files are listed and read in threads. The requests run on the event loop that has the session of the process.
"""

import asyncio
import contextlib
import dataclasses
import io
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Coroutine, Hashable, Mapping, MutableMapping
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import IO, Any, TypeVar

import aiohttp
from cachetools import FIFOCache
from msgspec.structs import replace
from yarl import URL

from collect_node._plugin.remedies import Phrase
from collect_node.plugin import CollectRequest, Permanent, PluginContext, Retryable
from plugins.files.stores.inputs import FileLocation, StoredFile, build_file_changed_error
from plugins.files.stores.ranged import MIN_BLOCK_BYTES, open_range_reader
from plugins.http.answer import MAX_WAIT_IN_JOB, refuse_error_message
from plugins.http.client import HttpClient, StoreBody
from plugins.http.fetch import build_response
from plugins.http.request import HttpRequest
from plugins.http.urls import add_params, parse_url

Result = TypeVar("Result")

READ_TIMEOUT = 60.0
"""Seconds without a byte after which a request fails. A file that changed within this time has no version."""
SMALL_FILE_BYTES = 1 << 20
MAX_SHARED_FILES = 32
SHARED_SECONDS = 30.0
"""How many small files of a tenant a process keeps for the other jobs of their runs, and for how long."""
DISK_RESERVE = 1 << 30
"""Bytes of the disk that a copy leaves free for the node's own data. A smaller copy leaves as much as its own size."""
_CONTENT_RANGE = re.compile(r"bytes 0-\d+/(\d+)")


@dataclasses.dataclass
class _FileInfo:
    """What the server has told about the file. `size`: 0 if unknown. `is_complete`: `head` is the whole file."""

    size: int
    version: str
    supports_ranges: bool
    head: bytes
    is_complete: bool


class WebFile(FileLocation):
    """The file at the `path` of a source. `may_be_log`: a single line that reports an error is data in its format."""

    def __init__(self, context: PluginContext, *, may_be_log: bool) -> None:
        options = context.options
        self._context = context
        self._may_be_log = may_be_log
        self._client = HttpClient(context, None)
        self._request = HttpRequest(
            method="GET",
            url=add_params(parse_url(options.path), options.params.items()),
            headers={**options.headers, "Accept-Encoding": "identity"},
            timeout=READ_TIMEOUT,
            is_large=True,
        )
        self._name = str(URL(options.path).with_user(None).with_query(None).with_fragment(None))
        self._loop = asyncio.get_running_loop()
        self._info: _FileInfo | None = None
        self._copy: IO[bytes] | None = None
        self._wait_error: Retryable | None = None
        self._closed = asyncio.Event()

    async def prepare_run(self, request: CollectRequest, *, is_shard: bool) -> None:
        """Send the first request, unless this process has the file from another job of the run."""
        shared = self._get_shared_files(request)
        key = (request.task, self._context.internal.load_time, self._request.url, *self._request.headers.items())
        if self._info is None and is_shard:
            self._info = shared.get(key)
        if self._info is None:
            self._info = await self._probe_server(keeps_copy=is_shard)

        is_small = self._info.is_complete or 0 < self._info.size <= SMALL_FILE_BYTES
        if is_small:
            shared[key] = self._info
            self._loop.call_later(SHARED_SECONDS, shared.pop, key, None)

    def _get_shared_files(self, request: CollectRequest) -> MutableMapping[Hashable, _FileInfo]:
        context = self._context
        # In other modes, the plan notes which content has been read, so a shard must never get an older copy.
        if request.mode != "full" or context.shared is None or context.internal.load_time is None:
            return {}
        if WebFile not in context.shared:
            context.shared[WebFile] = FIFOCache(MAX_SHARED_FILES)
        files: FIFOCache[Hashable, _FileInfo] = context.shared[WebFile]
        return files

    def list_files(self) -> list[StoredFile]:
        if self._info is None:
            self._info = self._run_on_loop(self._probe_server(keeps_copy=False))
        info = self._info
        url = self._request.url
        file = StoredFile(
            name=self._name,
            label=url.name or url.host or "",
            size=info.size,
            version=info.version,
            head=info.head[:MIN_BLOCK_BYTES],
            unsplittable=not info.supports_ranges,
            open=lambda: self._open_file(info),
        )
        return [file]

    def find_file(self, name: str) -> StoredFile | None:  # noqa: ARG002 -- there is only one
        return self.list_files()[0]

    def close(self) -> None:
        self._closed.set()
        if self._copy is not None:
            self._copy.close()

    def _run_on_loop(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def _open_file(self, info: _FileInfo) -> IO[bytes]:
        def read_range(start: int, end: int) -> bytes:
            if end <= len(info.head):
                return info.head[start:end]
            return self._run_on_loop(self._fetch_range(start, end, info.version))

        if info.is_complete:
            return io.BytesIO(info.head)

        if not info.supports_ranges:
            copy = self._copy or self._run_on_loop(self._fetch({}, self._store_whole_file))
            return open(copy.name, "rb")  # noqa: PTH123 -- the caller closes it

        if len(info.head) < info.size <= SMALL_FILE_BYTES:  # a plan opens the file many times
            info.head = read_range(0, info.size)
        return open_range_reader(info.size, read_range)

    async def _probe_server(self, *, keeps_copy: bool) -> _FileInfo:
        """Request the first bytes. `keeps_copy`: if the server sends a whole large file instead, store it."""

        async def read_info(response: aiohttp.ClientResponse, blocks: AsyncIterator[bytes]) -> _FileInfo:
            total = _CONTENT_RANGE.fullmatch(response.headers.get("Content-Range", ""))
            size = int(total[1]) if total else response.content_length or 0
            version = _get_version(response)
            limit = min(SMALL_FILE_BYTES, self._context.internal.max_download)
            head = await _read_beyond(blocks, limit)

            if response.status == HTTPStatus.PARTIAL_CONTENT:
                is_complete = total is not None and len(head) == size
            else:
                is_complete = len(head) <= limit
                if keeps_copy and not is_complete:
                    await self._store_whole_file(response, blocks, head)

            if is_complete:
                self._refuse_error_message(response, head)
            return _FileInfo(size, version, total is not None and version != "", head, is_complete)

        try:
            return await self._fetch({"Range": f"bytes=0-{MIN_BLOCK_BYTES - 1}"}, read_info)
        except Permanent as error:
            if error.code != "http-416":  # an empty file has no first byte
                raise
        return await self._fetch({}, read_info)

    def _refuse_error_message(self, response: aiohttp.ClientResponse, body: bytes) -> None:
        may_be_message = len(body) < MIN_BLOCK_BYTES and body.lstrip().startswith(b"{")
        if may_be_message and not (self._may_be_log or self._context.internal.expects_one_record):
            refuse_error_message(build_response(response, replace(self._request, format="json"), body))

    async def _fetch_range(self, start: int, end: int, version: str) -> bytes:
        async def read_part(response: aiohttp.ClientResponse, blocks: AsyncIterator[bytes]) -> bytes:
            if response.status != HTTPStatus.PARTIAL_CONTENT or _get_version(response) != version:
                raise build_file_changed_error(self._name, "the file has changed")
            part = await _read_beyond(blocks, end - start)
            if len(part) > end - start:
                raise Permanent(f"{self._name}: the server sends more than was asked for", code="download-size")
            return part

        return await self._fetch({"Range": f"bytes={start}-{end - 1}"}, read_part)

    async def _store_whole_file(
        self, response: aiohttp.ClientResponse, blocks: AsyncIterator[bytes], head: bytes = b""
    ) -> IO[bytes]:
        """Copy the body into a temporary file. `head`: what has been taken from `blocks` already."""
        with contextlib.ExitStack() as on_failure:
            copy = on_failure.enter_context(tempfile.NamedTemporaryFile())
            self._write_block(copy, head)
            async for block in blocks:
                self._write_block(copy, block)
            copy.flush()

            is_whole = response.headers.get("Content-Range", "").endswith(f"/{copy.tell()}")
            if response.status == HTTPStatus.PARTIAL_CONTENT and not is_whole:
                raise Permanent(
                    f"{self._name}: the server sends only a part of the file; put it into a folder or a bucket",
                    code="download-size",
                )
            on_failure.pop_all()
        self._copy = copy
        return copy

    def _write_block(self, copy: IO[bytes], block: bytes) -> None:
        limit = self._context.internal.max_download
        if copy.tell() + len(block) > limit:
            raise Permanent(
                f"{self._name}: the server sends more than {limit:,} bytes and no parts of the file, so it is too "
                "large to copy; put the file into a folder or a bucket, or ask an admin to raise [network] "
                "max_download and the quotas storage and bytes_per_day of the tenant",
                code="download-size",
            )
        if shutil.disk_usage(copy.name).free < min(copy.tell(), DISK_RESERVE):
            raise Retryable(
                f"{self._name}: the temporary folder of {Phrase('node', 'the node')} has no room for a copy; "
                f"free some space, or set TMPDIR{Phrase('node-only', ' for the node')}",
                code="disk",
            )
        copy.write(block)

    async def _fetch(self, headers: Mapping[str, str], store: StoreBody[Result]) -> Result:
        # Some callers answer an error by listing the files again. That must not cut a wait short.
        if self._wait_error is not None:
            raise self._wait_error

        request = replace(self._request, headers={**self._request.headers, **headers})
        waited = 0.0
        while True:
            try:
                return await self._send_request(request, store)
            except Retryable as error:
                if error.give_up_after is None:
                    raise
                # A new attempt would repeat the earlier requests, and under a tight rate limit never get further.
                delay = max(error.after or 0, 1)
                waited += delay
                if self._info is None or waited > MAX_WAIT_IN_JOB or await self._wait_for_close(delay):
                    self._wait_error = error
                    raise

    async def _wait_for_close(self, seconds: float) -> bool:
        """Return whether the job has ended within this time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._closed.wait()
        return self._closed.is_set()

    async def _send_request(self, request: HttpRequest, store: StoreBody[Result]) -> Result:
        try:
            return await self._client.download_file(request, store)
        except Permanent as error:
            if error.code != "http-403" or self._context.options.headers:
                raise
            remedy = Phrase("http-login", "if it wants a token, set the option headers")
            raise Permanent(f"{error}; {remedy}", code=error.code, fault=error.fault) from None


async def _read_beyond(blocks: AsyncIterator[bytes], limit: int) -> bytes:
    """Read until the body ends, or until there are more than `limit` bytes."""
    data = bytearray()
    async for block in blocks:
        data += block
        if len(data) > limit:
            break
    return bytes(data)


def _get_version(response: aiohttp.ClientResponse) -> str:
    """Return the ETag or Last-Modified, else "". Some servers mark every response as just modified."""
    if tag := response.headers.get("ETag"):
        return tag
    changed = response.headers.get("Last-Modified", "")
    with contextlib.suppress(ValueError):
        if changed and time.time() - parsedate_to_datetime(changed).timestamp() > READ_TIMEOUT:
            return changed
    return ""
