"""Stores a backup in a folder or in a bucket, through the stores of the file sinks. An object never changes."""

import contextlib
import re
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

from collect_node._plugin.tree import Tree
from plugins.files.stores.bucket import Bucket
from plugins.files.stores.bucket_store import BucketStore
from plugins.files.stores.store import FolderStore


class BackupStore:
    """The objects of a backup. The parts of a name are separated by `/`. Methods block, and raise OSError."""

    def __init__(self, url: str) -> None:
        self._top = Path(url)
        self._bucket = BucketStore(_BackupBucket(url)) if "://" in url else None

    def create_object(self, name: str, data: bytes) -> None:
        """Store an object durably. An object that exists stays as it is."""
        if self._bucket is not None:
            self._bucket.put_if_absent(name, data)
        elif not (folder := self._open_folder()).has_file(name):  # only one process knows the name
            folder.make_folder(name.rpartition("/")[0])
            folder.replace_file(name, data)

    def read(self, name: str) -> bytes:
        if (data := (self._bucket or self._open_folder()).read_file(name)) is None:
            raise FileNotFoundError(f"{name} is missing")
        return data

    def list_objects(self, folder: str) -> list[str]:
        """List the full names of all objects below a folder."""
        if self._bucket is not None:
            return list(self._bucket.list_tree(folder))
        return [str(path.relative_to(self._top)) for path in (self._top / folder).rglob("*") if path.is_file()]

    def list_folders(self, folder: str) -> list[str]:
        """List the names of the folders directly in a folder, sorted."""
        return (self._bucket or self._open_folder()).list_folders(folder)

    def expire_folder(self, folder: str) -> None:
        """Delete a folder. A bucket is left to its lifecycle rules, so that a node needs no permission to delete."""
        if self._bucket is None:
            with contextlib.suppress(OSError):  # other nodes do the same
                self._open_folder().remove_folder(folder)

    def _open_folder(self) -> FolderStore:
        """Open the folder for one operation, because it may be mounted again at any time."""
        if not self._top.is_dir():
            raise OSError(f"there is no folder {self._top}; create it, or mount it")
        return FolderStore(Tree(self._top), "", mode=0o600)


class _BackupBucket(Bucket):
    """A bucket whose endpoint and keys come from the usual environment variables, such as AWS_ACCESS_KEY_ID."""

    def __init__(self, url: str) -> None:
        try:
            from obstore.store import S3Store
        except ImportError:
            raise OSError("a bucket needs the extra s3: run pip install '.[s3]' in the clone of collect-node") from None
        self.path = ""  # the store adds the prefix in the URL itself
        with self.translate_errors():
            self.store = S3Store.from_url(
                url,
                client_options={"allow_http": True, "timeout": timedelta(seconds=30)},
                retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=10)},
            )

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turn the errors of the store into OSErrors that name the remedy, except AlreadyExistsError."""
        from obstore.exceptions import AlreadyExistsError, BaseError

        try:
            yield
        except AlreadyExistsError:
            raise
        except (BaseError, OSError, ValueError) as error:
            message = re.search(r"<Message>([^<]+)", str(error))
            raise OSError(
                f"{message[1] if message else str(error).splitlines()[0]}; "
                "check the name of the bucket, AWS_ENDPOINT_URL, AWS_REGION and the access key"
            ) from None
