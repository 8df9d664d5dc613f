"""Where file sinks write in a bucket. Objects appear atomically. If writers race to create a name, exactly one wins.

Requests are slow, so `cache_folder` lists a whole folder at once, and keeps the files that are read from it in memory.
A folder exists if it has an object; `make_folder` creates one with the name FOLDER_MARKER.
"""

import contextlib
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Protocol

from collect_node.plugin import Permanent, Retryable
from plugins.files.stores.bucket import REQUEST_TIMEOUT, Bucket
from plugins.files.stores.inputs import MAX_PARALLEL_REQUESTS
from plugins.files.stores.store import FileStore

FOLDER_MARKER = ".folder"
UPLOAD_PART_BYTES = 8 << 20
"""Bytes of a part of a large upload."""


class BucketListing:
    """The files of all folders, with their sizes."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self.sizes: dict[str, int] = {}
        self.folders: dict[str, set[str]] = {"": set()}
        self.files: dict[str, set[str]] = {"": set()}
        for name, size in sizes.items():
            self.add(name, size)

    def add(self, name: str, size: int) -> None:
        self.sizes[name] = size
        folder, _, last = name.rpartition("/")
        if folder not in self.files:
            self._add_folder(folder)
        self.files[folder].add(last)

    def _add_folder(self, folder: str) -> None:
        self.files[folder] = set()
        self.folders[folder] = set()
        parent, _, last = folder.rpartition("/")
        if parent not in self.files:
            self._add_folder(parent)
        self.folders[parent].add(last)

    def discard(self, name: str) -> None:
        if self.sizes.pop(name, None) is None:
            return
        folder, _, last = name.rpartition("/")
        self.files[folder].discard(last)
        while folder and not (self.files[folder] or self.folders[folder]):
            del self.files[folder], self.folders[folder]
            folder, _, last = folder.rpartition("/")
            self.folders[folder].discard(last)


class BucketStore(FileStore):
    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._prefix = f"{self._bucket.path.strip('/')}/".lstrip("/")
        self._cache: dict[str, bytes] = {}
        self._cached_prefix = ""
        self._listing: BucketListing | None = None

    @contextlib.contextmanager
    def cache_folder(self, folder: str) -> Iterator[None]:
        self._listing = BucketListing(self.list_tree(folder))
        self._cached_prefix = f"{folder}/".lstrip("/")
        try:
            yield
        finally:
            self._cache = {}
            self._listing = None

    def prefetch_folders(self, folders: Iterable[str]) -> None:
        names = (f"{folder}/{name}" for folder in folders for name in self.list_files(folder))
        with ThreadPoolExecutor(MAX_PARALLEL_REQUESTS) as pool:
            list(pool.map(self.read_file, [name for name in names if name not in self._cache]))

    def read_file(self, name: str) -> bytes | None:
        if (known := self._cache.get(name)) is not None:
            return known
        with contextlib.suppress(FileNotFoundError), self._bucket.translate_errors():
            data = bytes(self._bucket.store.get(self._prefix + name).bytes())
            if self._get_listing(name) is not None:
                self._cache[name] = data
            return data
        return None

    def create_exclusive(self, name: str, data: bytes) -> bool:
        if not self.put_if_absent(name, data):
            return self.read_file(name) == data  # the answer to the first attempt may have been lost
        # A bucket accepts any name. The marker tells whether the folder of a commit chain was removed meanwhile.
        folder = name.rpartition("/")[0]
        if folder.count("/") > 1 and self._fetch_size(f"{folder}/{FOLDER_MARKER}") is None:
            self.remove_files([name])
            raise FileNotFoundError(folder)
        return True

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object with a single request. Returns False if the name exists."""
        from obstore.exceptions import AlreadyExistsError

        try:
            self._put_object(name, data, new=True)
        except AlreadyExistsError:
            return False
        return True

    def replace_file(self, name: str, data: bytes) -> None:
        self._cache.pop(name, None)
        self._put_object(name, data)

    def write_new_file(self, name: str, data: bytes) -> str:
        self._put_object(name, data)
        return name

    def start_file(self, name: str) -> "NewObject":
        return NewObject(self, name)

    def upload_file(self, name: str, file: IO[bytes]) -> None:
        size = file.seek(0, 2)
        file.seek(0)
        with self._bucket.translate_errors():
            self._bucket.store.put(self._prefix + name, file, chunk_size=UPLOAD_PART_BYTES, max_concurrency=2)
        self._update_listing(name, size)

    def open_file(self, name: str) -> IO[bytes]:
        with self._bucket.translate_errors():
            return self._bucket.open_object(self._bucket.store.head(self._prefix + name))

    def get_size(self, name: str) -> int | None:
        listing = self._get_listing(name)
        return self._fetch_size(name) if listing is None else listing.sizes.get(name)

    def list_files(self, folder: str = "") -> list[str]:
        listing = self._get_listing(folder)
        names = self._list_children(folder)[0] if listing is None else listing.files.get(folder, set())
        return sorted(names - {FOLDER_MARKER})

    def list_folders(self, folder: str = "") -> list[str]:
        listing = self._get_listing(folder)
        return sorted(self._list_children(folder)[1] if listing is None else listing.folders.get(folder, set()))

    def make_folder(self, folder: str) -> None:
        if folder and not self.has_file(f"{folder}/{FOLDER_MARKER}"):
            self._put_object(f"{folder}/{FOLDER_MARKER}", b"")

    def move_file(self, name: str, to: str) -> bool:
        try:
            with self._bucket.translate_errors():
                self._bucket.store.copy(self._prefix + name, self._prefix + to)
        except FileNotFoundError:
            return False
        except Permanent:
            if self._fetch_size(name) is None:  # SeaweedFS answers 400 if the source is missing
                return False
            raise
        if self._bucket.copies_later:
            self._await_copy(name, to)
        if self._listing is not None:
            self._update_listing(to, self.get_size(name) or 0)
        self.remove_files([name])
        return True

    def remove_files(self, names: Iterable[str]) -> None:
        if removed := list(filter(None, names)):
            self._delete_objects([self._prefix + name for name in removed])
        for name in removed:
            self._cache.pop(name, None)
            if self._listing is not None:
                self._listing.discard(name)

    def remove_folder(self, folder: str) -> None:
        names = self.list_tree(folder)
        self.remove_files(names)
        # Some stores, such as SeaweedFS, have real folders and keep listing the empty ones.
        with contextlib.suppress(Permanent):  # another node may write into one
            self.remove_files(sorted({folder, *(name.rpartition("/")[0] for name in names)}, reverse=True))

    def close(self) -> None:
        """Do nothing: the client has no state."""

    def _delete_objects(self, paths: list[str]) -> None:
        """Delete with one request at a time. If Azure or GCS misses an object, obstore drops its further requests."""
        size = self._bucket.delete_batch
        for start in range(0, len(paths), size):
            with contextlib.suppress(FileNotFoundError), self._bucket.translate_errors():
                self._bucket.store.delete(paths[start : start + size])

    def _await_copy(self, name: str, to: str) -> None:
        """Wait until a copy is complete. Until then it is empty, and removing the original would lose the data."""
        deadline = time.monotonic() + REQUEST_TIMEOUT.total_seconds()
        while self._fetch_size(to) == 0 and self._fetch_size(name):
            if time.monotonic() > deadline:
                raise Retryable(f"the store has not finished copying {name} to {to}", code="store")
            time.sleep(0.2)

    def _get_listing(self, name: str) -> BucketListing | None:
        """Return the cached listing, if it covers this file or folder."""
        return self._listing if f"{name}/".startswith(self._cached_prefix) else None

    def _put_object(self, name: str, data: bytes, *, new: bool = False) -> None:
        with self._bucket.translate_errors():
            self._bucket.store.put(self._prefix + name, data, mode="create" if new else "overwrite")
        self._update_listing(name, len(data))

    def _update_listing(self, name: str, size: int) -> None:
        if self._listing is not None:
            self._listing.add(name, size)

    def _fetch_size(self, name: str) -> int | None:
        with contextlib.suppress(FileNotFoundError), self._bucket.translate_errors():
            return int(self._bucket.store.head(self._prefix + name)["size"])
        return None

    def _list_children(self, folder: str) -> tuple[set[str], set[str]]:
        """List the names of the files and of the subfolders in a folder."""
        prefix = f"{self._prefix}{folder}".strip("/")
        with self._bucket.translate_errors():
            listing = self._bucket.store.list_with_delimiter(prefix or None)
        files = {meta["path"].rpartition("/")[2] for meta in listing["objects"]}
        return files, {path.rpartition("/")[2] for path in listing["common_prefixes"]}

    def list_tree(self, folder: str) -> dict[str, int]:
        """List the files in a folder and in its subfolders, with their sizes."""
        above = (self._prefix + folder).rstrip("/")
        with self._bucket.translate_errors():
            pages = self._bucket.store.list(above or None, chunk_size=1000)
            return {meta["path"].removeprefix(self._prefix): meta["size"] for page in pages for meta in page}


class Uploader(Protocol):
    def upload_file(self, name: str, file: IO[bytes]) -> None: ...


class NewObject:
    """An object that is being written. It stays in a local file until it is finished."""

    def __init__(self, store: Uploader, name: str) -> None:
        self._store = store
        self._name = name
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 -- `finish` or `discard` closes it

    def write(self, data: bytes | bytearray) -> int:
        return self._file.write(data)

    def finish(self) -> None:
        with self._file:
            self._store.upload_file(self._name, self._file)

    def discard(self) -> None:
        self._file.close()
