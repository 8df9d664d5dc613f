"""Stores a backup in a folder or in a bucket. An object is created once and never changed."""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Protocol

from state.storage.durable import replace_file, sync_folder


class Store(Protocol):
    """The parts of a name are separated by `/`. Methods block, and raise OSError."""

    def create(self, name: str, data: bytes) -> None:
        """Durable on return. An object that exists stays as it is."""

    def read(self, name: str) -> bytes: ...
    def names(self, folder: str) -> list[str]:
        """The full names of all objects below a folder."""

    def folders(self, folder: str) -> list[str]:
        """The names of the folders directly in a folder, sorted."""

    def expire(self, folder: str) -> None:
        """The objects below this folder are no longer needed."""


def open_store(url: str) -> Store:
    """Raises OSError."""
    return BucketStore(url) if "://" in url else FolderStore(Path(url))


class FolderStore:
    def __init__(self, top: Path) -> None:
        self._top = top

    def create(self, name: str, data: bytes) -> None:
        path = self._top / name
        if not self._top.is_dir():
            raise OSError(f"there is no folder {self._top}; create it, or mount it")
        for inner in reversed(Path(name).parents[:-1]):
            with contextlib.suppress(FileExistsError):
                (self._top / inner).mkdir()
                sync_folder(self._top / inner.parent)
        if not path.exists():  # only one process knows the name
            replace_file(path, data)

    def read(self, name: str) -> bytes:
        return (self._top / name).read_bytes()

    def names(self, folder: str) -> list[str]:
        return [
            str(path.relative_to(self._top)) for path in (self._top / folder).rglob("*") if path.is_file()
        ]

    def folders(self, folder: str) -> list[str]:
        with os.scandir(self._top / folder) as entries:
            return sorted(entry.name for entry in entries if entry.is_dir())

    def expire(self, folder: str) -> None:
        shutil.rmtree(self._top / folder, ignore_errors=True)  # other nodes do the same


class BucketStore:
    """The endpoint and the keys come from the usual environment variables, such as AWS_ACCESS_KEY_ID."""

    def __init__(self, url: str) -> None:
        try:
            from obstore.store import S3Store
        except ImportError:
            raise OSError("a bucket needs the extra s3: pip install 'collect-node[s3]'") from None
        with _as_os_errors():
            self._store = S3Store.from_url(
                url,
                client_options={"allow_http": True, "timeout": timedelta(seconds=30)},
                retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=10)},
            )

    def create(self, name: str, data: bytes) -> None:
        from obstore.exceptions import AlreadyExistsError

        with _as_os_errors(), contextlib.suppress(AlreadyExistsError):
            self._store.put(name, data, mode="create")

    def read(self, name: str) -> bytes:
        with _as_os_errors():
            return bytes(self._store.get(name).bytes())

    def names(self, folder: str) -> list[str]:
        with _as_os_errors():
            return [meta["path"] for page in self._store.list(folder, chunk_size=1000) for meta in page]

    def folders(self, folder: str) -> list[str]:
        with _as_os_errors():
            found = self._store.list_with_delimiter(folder)["common_prefixes"]
        return sorted(name.rpartition("/")[2] for name in found)

    def expire(self, folder: str) -> None:
        """Left to the bucket's lifecycle rules, so that a node needs no permission to delete."""


@contextlib.contextmanager
def _as_os_errors() -> Iterator[None]:
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        said = re.search(r"<Message>([^<]+)", str(error))
        remedy = "check the name of the bucket, AWS_ENDPOINT_URL, AWS_REGION and the access key"
        raise OSError(f"{said[1] if said else str(error).splitlines()[0]}; {remedy}") from None
