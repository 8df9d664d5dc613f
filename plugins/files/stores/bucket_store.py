"""Where file sinks write in a bucket. Objects appear atomically. If writers race to create a name, exactly one wins.

Requests are slow, so `look` lists everything at once, and commit records are read once and then kept in memory. A
folder exists if it has an object; `make_folder` creates one with the name MARK.
"""

import contextlib
import secrets
import tempfile
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import IO

from plugins.files.stores.bucket import Bucket
from plugins.files.stores.inputs import AT_ONCE

MARK = ".folder"
CHUNK = 8 << 20
"""Bytes of a part of a large upload."""


class Listing:
    """The files of all folders, with their sizes."""

    def __init__(self, found: Mapping[str, int]) -> None:
        self.sizes: dict[str, int] = {}
        self.folders: dict[str, set[str]] = {"": set()}
        self.files: dict[str, set[str]] = {"": set()}
        for name, size in found.items():
            self.add(name, size)

    def add(self, name: str, size: int) -> None:
        self.sizes[name] = size
        folder, _, last = name.rpartition("/")
        if folder not in self.files:
            self._make(folder)
        self.files[folder].add(last)

    def _make(self, folder: str) -> None:
        self.files[folder], self.folders[folder] = set(), set()
        above, _, last = folder.rpartition("/")
        if above not in self.files:
            self._make(above)
        self.folders[above].add(last)

    def discard(self, name: str) -> None:
        if self.sizes.pop(name, None) is None:
            return
        folder, _, last = name.rpartition("/")
        self.files[folder].discard(last)
        while folder and not (self.files[folder] or self.folders[folder]):
            del self.files[folder], self.folders[folder]
            folder, _, last = folder.rpartition("/")
            self.folders[folder].discard(last)


class BucketStore:
    def __init__(self, bucket: Bucket, kept: str | None = None) -> None:
        """`kept`: files in this folder never change, so they are read only once."""
        self._bucket = bucket
        self._prefix = f"{self._bucket.path.strip('/')}/".lstrip("/")
        self._kept = kept
        self._read: dict[str, bytes] = {}
        self._listing: Listing | None = None

    def look(self) -> None:
        self._listing = Listing(self.list_tree(""))

    def load(self, folders: Iterable[str]) -> None:
        names = (f"{folder}/{name}" for folder in folders for name in self.files(folder))
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(self.read, [name for name in names if name not in self._read]))

    def read(self, name: str) -> bytes | None:
        if (known := self._read.get(name)) is not None:
            return known
        try:
            with self._bucket.errors():
                data = bytes(self._bucket.store.get(self._prefix + name).bytes())
        except FileNotFoundError:
            return None
        if self._kept and name.startswith(self._kept):
            self._read[name] = data
        return data

    def create(self, name: str, data: bytes) -> bool:
        if not self.put_if_absent(name, data):
            return self.read(name) == data  # the answer to the first attempt may have been lost
        folder = name.rpartition("/")[0]
        if folder.count("/") > 1 and self._size(f"{folder}/{MARK}") is None:
            self.remove([name])
            raise FileNotFoundError(folder)
        return True

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Create an object with a single request. Returns False if the name exists."""
        from obstore.exceptions import AlreadyExistsError

        try:
            self._put(name, data, new=True)
        except AlreadyExistsError:
            return False
        return True

    def replace(self, name: str, data: bytes) -> None:
        self._read.pop(name, None)
        self._put(name, data)

    def aside(self, data: bytes) -> str:
        name = f".{secrets.token_hex(8)}.new"
        self._put(name, data)
        return name

    def new(self, name: str) -> "NewObject":
        return NewObject(self, name)

    def upload(self, name: str, file: IO[bytes]) -> None:
        size = file.seek(0, 2)
        file.seek(0)
        with self._bucket.errors():
            self._bucket.store.put(self._prefix + name, file, chunk_size=CHUNK, max_concurrency=2)
        self._note(name, size)

    def open(self, name: str) -> IO[bytes]:
        with self._bucket.errors():
            return self._bucket.open(self._bucket.store.head(self._prefix + name))

    def size(self, name: str) -> int | None:
        return self._size(name) if self._listing is None else self._listing.sizes.get(name)

    def has(self, name: str) -> bool:
        return self.size(name) is not None

    def files(self, folder: str = "") -> list[str]:
        known = self._listing
        found = self._near(folder)[0] if known is None else known.files.get(folder, set())
        return sorted(found - {MARK})

    def folders(self, folder: str = "") -> list[str]:
        known = self._listing
        return sorted(self._near(folder)[1] if known is None else known.folders.get(folder, set()))

    def make_folder(self, folder: str) -> None:
        if folder and not self.has(f"{folder}/{MARK}"):
            self._put(f"{folder}/{MARK}", b"")

    def move(self, name: str, to: str) -> bool:
        try:
            with self._bucket.errors():
                self._bucket.store.copy(self._prefix + name, self._prefix + to)
        except FileNotFoundError:
            return False
        self._note(to, self.size(name) or 0)
        self.remove([name])
        return True

    def remove(self, names: Iterable[str]) -> None:
        gone = list(filter(None, names))
        if gone:
            with contextlib.suppress(FileNotFoundError), self._bucket.errors():
                self._bucket.store.delete([self._prefix + name for name in gone])
        for name in gone:
            self._read.pop(name, None)
            if self._listing is not None:
                self._listing.discard(name)

    def remove_folder(self, folder: str) -> None:
        self.remove(self.list_tree(folder))

    def close(self) -> None:
        self._listing = None

    def _put(self, name: str, data: bytes, *, new: bool = False) -> None:
        with self._bucket.errors():
            self._bucket.store.put(self._prefix + name, data, mode="create" if new else "overwrite")
        self._note(name, len(data))

    def _note(self, name: str, size: int) -> None:
        if self._listing is not None:
            self._listing.add(name, size)

    def _size(self, name: str) -> int | None:
        with contextlib.suppress(FileNotFoundError), self._bucket.errors():
            return int(self._bucket.store.head(self._prefix + name)["size"])
        return None

    def _near(self, folder: str) -> tuple[set[str], set[str]]:
        """The names of the files in a folder, and of the folders."""
        above = f"{self._prefix}{folder}".strip("/")
        with self._bucket.errors():
            found = self._bucket.store.list_with_delimiter(above or None)
        files = {meta["path"].rpartition("/")[2] for meta in found["objects"]}
        return files, {path.rpartition("/")[2] for path in found["common_prefixes"]}

    def list_tree(self, folder: str) -> dict[str, int]:
        """List the files in a folder and in its subfolders, with their sizes."""
        above = (self._prefix + folder).rstrip("/")
        with self._bucket.errors():
            pages = self._bucket.store.list(above or None, chunk_size=1000)
            return {meta["path"].removeprefix(self._prefix): meta["size"] for page in pages for meta in page}


class NewObject:
    """An object that is being written. It stays in a local file until it is finished."""

    def __init__(self, store: BucketStore, name: str) -> None:
        self._store, self._name = store, name
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 -- `finish` or `discard` closes it

    def write(self, data: bytes | bytearray) -> int:
        return self._file.write(data)

    def finish(self) -> None:
        with self._file:
            self._store.upload(self._name, self._file)

    def discard(self) -> None:
        self._file.close()
