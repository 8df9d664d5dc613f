"""Stores the files that records link to, in a folder or a bucket.

The name of a file follows from its URL, and the file appears in one step. So a file that exists is complete, whichever
run or node has stored it. It is stored before its record is. A hidden file beside it describes its version, so that
later runs can ask whether it has changed. The cache cannot do that, because each node may have its own folder.
"""

import asyncio
import contextlib
import functools
import hashlib
import re
import secrets
import shutil
import tempfile
from collections.abc import Iterable, Sequence
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import unquote

import msgspec

from collect_node._plugin.errors import PROXY_FAILED
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import ERROR_DOWNLOAD, UNCHECKED_DOWNLOAD
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import CollectError, Permanent, Record, Rejected, Retryable
from plugins.files.stores.address import open_store
from plugins.files.stores.bucket_store import BucketStore
from plugins.files.stores.store import FileStore, rename_file, translate_disk_errors
from plugins.http.cached import build_conditional_headers, update_conditional_headers
from plugins.http.request import HttpRequest
from plugins.shared.concurrency import cancel_and_wait
from plugins.web.client import SiteClient, SiteRequest, SiteResponse
from plugins.web.error_pages import explain_error_page
from plugins.web.login import LoginSession
from plugins.web.options import Download
from plugins.web.urls import normalize_url

if TYPE_CHECKING:
    import aiohttp

PATH_SUFFIX = "_path"
BLOCK_BYTES = 1 << 20
RETRY_DELAY = 1.0
"""Seconds between a failed download and its retry."""
_FILE_SUFFIX = re.compile(r"\.(pdf|zip|gz|csv|docx?|xlsx?|pptx?|jpe?g|png|gif|webp|svg|mp[34])$", re.IGNORECASE)


class _FileVersion(msgspec.Struct):
    """Identifies the content of a downloaded file.

    `conditions`: the headers that ask whether the file has changed. `is_page`: it is a web page.
    """

    digest: str = ""
    conditions: dict[str, str] = {}
    is_page: bool = False


def name_file(url: str) -> str:
    """Return a hash of the URL, followed by the harmless characters of its last part."""
    last = unquote(url.partition("?")[0].rpartition("/")[2])
    readable = re.sub(r"[^A-Za-z0-9._]+", "-", last).strip(".-")[-80:]
    return "-".join(filter(None, (hashlib.blake2b(url.encode(), digest_size=8).hexdigest(), readable)))


def has_file_suffix(url: str) -> bool:
    return _FILE_SUFFIX.search(url.partition("?")[0]) is not None


def has_missing_file(record: Record, name: str) -> bool:
    """Check whether a download of this field has failed, after `Downloader.add_files`."""
    paths = record.get(name + PATH_SUFFIX)
    return None in paths if isinstance(paths, list) else paths is None and bool(_list_urls(record.get(name)))


class _FileRemoved(Permanent):
    """The server says that it has no file at the URL."""


class Downloader:
    """The downloads of one shard. `site`: its first URL. `is_preview`: the files only get their names."""

    def __init__(
        self, client: SiteClient, session: LoginSession | None, options: Download, site: str, *, is_preview: bool
    ) -> None:
        self._client = client
        self._session = session
        self._options = options
        self._site = site
        self._is_preview = is_preview
        self._store: FileStore | None = None
        self._semaphore = asyncio.Semaphore(client.options.concurrency)
        self._paths: dict[str, str | None] = {}
        self.expected_urls = set[str]()
        """Files that records link to. The crawl does not also request them as pages."""
        self._own_pages: dict[str, bool] = {}
        """The URLs in the field `url`, and whether each is a start URL. Links and items lead to pages on purpose."""
        self._linked_pages: dict[str, str] = {}
        """A digest -> the first download of another field that is a web page with this content."""
        self._file_folders = set[str]()
        """The URLs of the folders from which real files have come."""
        self._has_accepted_pages = False
        self._has_unchecked_file = False
        self._has_removed_file = False

    def expect_files(self, records: Iterable[Record]) -> None:
        urls = (url for record in records for name in self._options.fields for url in _list_urls(record.get(name)))
        self.expected_urls.update(filter(has_file_suffix, urls))

    async def add_files(self, records: Sequence[Record]) -> list[Rejected]:
        """Store the files, and give each record the fields `NAME_path`. Returns a dead letter for each missing file.

        Raises CollectError if the store or the login fails.
        """
        cells = [(record, name) for record in records for name in self._options.fields if name in record]
        urls = list(dict.fromkeys(url for record, name in cells for url in _list_urls(record[name])))
        self._note_own_pages(records)
        rejected = await self._download_files(urls, only_stored=False)
        for record, name in cells:
            paths = [self._paths[url] for url in _list_urls(record[name])]
            record[name + PATH_SUFFIX] = paths if isinstance(record[name], list) else next(iter(paths), None)
        return rejected

    async def update_files(self, records: Sequence[Record]) -> None:
        """Replace the stored files of these records if they have changed. Raises like `add_files`."""
        urls = (url for record in records for name in self._options.fields for url in _list_urls(record.get(name)))
        self._note_own_pages(records)
        await self._download_files(list(dict.fromkeys(filter(normalize_url, urls))), only_stored=True)

    def close(self) -> None:
        if self._store is not None:
            self._store.close()

    def _note_own_pages(self, records: Sequence[Record]) -> None:
        if "url" in self._options.fields:
            self._own_pages = {
                url: record.get("depth") == 0 for record in records for url in _list_urls(record.get("url"))
            }

    async def _download_files(self, urls: Sequence[str], *, only_stored: bool) -> list[Rejected]:
        if self._store is None and urls:
            context = msgspec.structs.replace(self._client.context, options=self._options)
            self._store = await open_store(context, self._options.path)
        new_urls = [url for url in urls if url not in self._paths]
        downloads = [asyncio.create_task(self._download_file(url, only_stored=only_stored)) for url in new_urls]
        try:
            letters = await asyncio.gather(*downloads)
        finally:
            await cancel_and_wait(*downloads)

        for url in self._linked_pages.values():
            if _get_folder(url) in self._file_folders:
                self._report_error_page(url, "the other downloads from there are files")
        return [letter for letter in letters if letter is not None]

    async def _download_file(self, link: str, *, only_stored: bool) -> Rejected | None:
        """Store a file and note its path. Returns a dead letter if it fails and no earlier version is stored."""
        self._paths[link] = None
        if (url := normalize_url(link)) is None:
            return Rejected(link, "download: this is no URL; select a link, as in `a.manual@href`", "download")

        assert self._store is not None
        name = name_file(url)
        async with self._semaphore:
            stored = None if self._is_preview else await self._call_store(_read_version, self._store, name)
            if only_stored and stored is None:
                del self._paths[link]
                return None
            error = None if self._is_preview else await self._store_new_version(url, name, stored)

        if error is not None and stored is None:
            return Rejected(url, f"download: {error}", "download")
        if error is not None:
            self._report_kept_file(name, error)
        self._paths[link] = f"{self._options.path.rstrip('/')}/{name}"
        return None

    def _report_kept_file(self, name: str, error: CollectError) -> None:
        """Report the first stored file that could not be compared. A file that was removed has no newer version."""
        context = self._client.context
        if isinstance(error, _FileRemoved):
            if not self._has_removed_file:
                context.report(as_note(f"stored files such as {name} were kept, but are gone from the site: {error}"))
            self._has_removed_file = True
        elif not self._has_unchecked_file:
            problem = f"stored files such as {name} were kept, but may be out of date: {error}"
            context.report(UNCHECKED_DOWNLOAD.attach(problem, "remove the cause; the next run asks again"))
            self._has_unchecked_file = True

    async def _store_new_version(self, url: str, name: str, stored: _FileVersion | None) -> CollectError | None:
        """Download a file unless the server confirms the stored version. Returns the error of a failed request."""
        with translate_disk_errors(tempfile.gettempdir()), tempfile.TemporaryFile() as file:
            response = await self._fetch_with_retry(url, file, stored)
            if isinstance(response, CollectError):
                return response
            if stored is not None and response.status == 304:
                self._check_version(url, stored, response)
                conditions = update_conditional_headers(stored.conditions, response.headers)
                if conditions != stored.conditions:
                    confirmed = msgspec.structs.replace(stored, conditions=conditions)
                    await self._call_store(_store_version, self._store, name, file, confirmed, stored)
                return None
            file.seek(0)
            digest = await asyncio.to_thread(hashlib.file_digest, file, "sha256")
            version = _FileVersion(digest.hexdigest(), build_conditional_headers(response.headers), bool(response.body))
            self._check_version(url, version, response)
            if version != stored:
                await self._call_store(_store_version, self._store, name, file, version, stored)
        self._client.context.metrics.count("downloads")
        return None

    def _check_version(self, url: str, version: _FileVersion, response: SiteResponse) -> None:
        """Raise Doubt if there is evidence that a download is an error page. A task may also store pages on purpose."""
        if not version.is_page:
            self._file_folders.add(_get_folder(url))
            return
        if url.partition("?")[0].lower().endswith((".htm", ".html")) or not self._own_pages.get(url, True):
            return

        if reason := explain_error_page(url, response.body, response.charset):
            self._report_error_page(url, reason)
        elif url not in self._own_pages and (first := self._linked_pages.setdefault(version.digest, url)) != url:
            self._report_error_page(url, f"{first} gives the same page")

    def _report_error_page(self, url: str, reason: str) -> None:
        if not self._has_accepted_pages:
            problem = f"the download {url} is a web page, and {reason}"
            remedy = f"check the selector, login and headers, and crawl again {Phrase('new-run')}"
            self._client.context.report(ERROR_DOWNLOAD.attach(problem, remedy))
            self._has_accepted_pages = True

    async def _call_store(self, call: Any, *arguments: Any) -> Any:
        with translate_disk_errors(self._options.path):
            return await asyncio.to_thread(call, *arguments)

    async def _fetch_with_retry(
        self, url: str, file: IO[bytes], stored: _FileVersion | None
    ) -> SiteResponse | CollectError:
        try:
            try:
                return await self._fetch_file(url, file, stored)
            except Retryable as error:
                if error.give_up_after is not None:  # the server has asked for a longer wait
                    raise
            await asyncio.sleep(RETRY_DELAY)
            return await self._fetch_file(url, file, stored)
        except CollectError as error:
            is_login_error = self._session is not None and error is self._session.failure
            must_wait = isinstance(error, Retryable) and error.give_up_after is not None
            if is_login_error or must_wait or error.code == PROXY_FAILED:
                raise
            return error

    async def _fetch_file(self, url: str, file: IO[bytes], stored: _FileVersion | None) -> SiteResponse | CollectError:
        """Download a URL into `file`, unless the `stored` version is still current. The status is 304 then."""
        path = url.partition("?")[0].lower()
        read = functools.partial(self._copy_body, file)
        # Many servers declare the compression of an archive as its Content-Encoding.
        is_archive = path.endswith((".gz", ".tgz"))
        conditions = stored.conditions if stored else {}
        request = SiteRequest(
            url, {"Accept-Encoding": "identity", **conditions}, referrer=self._site, is_raw=is_archive
        )
        fetch = functools.partial(self._client.follow_redirects, request, read, is_large=True)
        if self._session:
            response = await self._session.fetch_logged_in(url, fetch, is_page=False)
        else:
            response = await fetch()

        if response.status in (404, 410):
            return _FileRemoved(f"{url} answers {response.status}", code="download")
        if response.status != 200 and not (conditions and response.status == 304):
            return Permanent(f"{url} answers {response.status}", code="download")

        # Only a web page has a body here; see `_copy_body`.
        was_file = stored and stored.digest and not stored.is_page
        if response.body and (has_file_suffix(url) or was_file):
            return Permanent(f"{url} answers with a web page instead of the file", code="download")
        return response

    async def _copy_body(
        self, file: IO[bytes], request: HttpRequest, response: "aiohttp.ClientResponse"
    ) -> SiteResponse:
        """Write the body to the file. The result has the body only if it is a web page, which may be a login form."""
        file.seek(0)
        file.truncate()
        if response.status != 200:
            return SiteResponse(str(request.url), response.status, response.headers)

        limit = self._client.context.internal.max_download
        async with contextlib.aclosing(self._client.echoes.read_file_blocks(response, request)) as blocks:
            async for block in blocks:
                if file.tell() + len(block) > limit:
                    raise Permanent(f"{request}: larger than [network] max_download, {limit:,} bytes", code="download")
                file.write(block)
        self._client.bytes += file.tell()

        file.seek(0)
        is_attachment = response.headers.get("Content-Disposition", "").lower().startswith("attachment")
        start = file.read(BLOCK_BYTES) if response.content_type == "text/html" and not is_attachment else b""
        page = start if start.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<") else b""
        return SiteResponse(str(request.url), response.status, response.headers, page, response.charset)


def _list_urls(value: Any) -> list[str]:
    """Return the links in a field, normalized if they are URLs. Links to two pages of a file name one file."""
    links = (str(item) for item in (value if isinstance(value, list) else [value]) if item)
    return [normalize_url(link) or link for link in links]


def _get_folder(url: str) -> str:
    return url.partition("?")[0].rstrip("/").rpartition("/")[0]


def _name_version_file(name: str) -> str:
    return f".{name}.version"


def _read_version(store: FileStore, name: str) -> _FileVersion | None:
    """Return None if the file is missing, and an empty version if nothing is known about it."""
    if not store.has_file(name):
        return None
    try:
        return msgspec.json.decode(store.read_file(_name_version_file(name)) or b"{}", type=_FileVersion)
    except msgspec.DecodeError:
        return _FileVersion()


def _store_version(
    store: FileStore, name: str, file: IO[bytes], version: _FileVersion, stored: _FileVersion | None
) -> None:
    """Store the file if its content is new. A crash never leaves the description of another version beside it."""
    if stored is None or stored.digest != version.digest:
        store.remove_files([_name_version_file(name)])
        _store_file(store, name, file)
    store.replace_file(_name_version_file(name), msgspec.json.encode(version))


def _store_file(store: FileStore, name: str, file: IO[bytes]) -> None:
    if isinstance(store, BucketStore):  # an object appears in one step
        store.upload_file(name, file)
        return
    with store.create_file(hidden := f".{secrets.token_hex(8)}.new") as new:
        file.seek(0)
        shutil.copyfileobj(file, new, BLOCK_BYTES)
    rename_file(store, hidden, name)
