"""Lets pyiceberg read and write through a `FileStore`, so that no metadata can lead it out of the folder of a table."""

import io
import re
from typing import Any

from pyiceberg.io import FileIO, InputFile, OutputFile

from collect_node.plugin import Permanent
from plugins.files.stores.store import FileStore


def normalize_location(location: str) -> str:
    """Return one spelling for those that the writers of Iceberg use, such as `file:/a`, `/a` and `s3a://b/`."""
    return re.sub(r"^s3[an]:", "s3:", re.sub(r"^(file:)?/+", "file:///", location)).rstrip("/")


class TableFiles(FileIO):
    """The files of one table. Its metadata names them by absolute URLs that begin with `location`."""

    def __init__(self, store: FileStore, location: str) -> None:
        super().__init__()
        self.store = store
        self.location = normalize_location(location)

    def to_name(self, url: str) -> str:
        """Return the name of a file in the store. Raises Permanent if it is elsewhere."""
        name = normalize_location(url).removeprefix(f"{self.location}/")
        if name == normalize_location(url) or ".." in name.split("/"):
            raise Permanent(
                f"the table has the file {url}, which is not in {self.location}; "
                "set path to the folder that holds all files of the table",
                code="path",
            )
        return name

    def new_input(self, location: str) -> "TableFile":
        return TableFile(self.store, self.to_name(location), location)

    new_output = new_input

    def delete(self, location: str | InputFile | OutputFile) -> None:
        self.store.remove_files([self.to_name(location if isinstance(location, str) else location.location)])


class TableFile(InputFile, OutputFile):
    def __init__(self, store: FileStore, name: str, location: str) -> None:
        super().__init__(location)
        self._store = store
        self._name = name
        self._size = 0

    def __len__(self) -> int:
        return self._size or self._store.get_size(self._name) or 0

    def exists(self) -> bool:
        return self._store.has_file(self._name)

    def open(self, seekable: bool = True) -> Any:  # noqa: ARG002, FBT001, FBT002 -- pyiceberg's signature
        if self._name.endswith(".parquet"):
            return self._store.open_file(self._name)
        if (data := self._store.read_file(self._name)) is None:
            raise FileNotFoundError(2, "No such file", self.location)
        return io.BytesIO(data)

    def create(self, overwrite: bool = False) -> Any:  # noqa: ARG002, FBT001, FBT002 -- as above
        return _NewFile(self)

    def to_input_file(self) -> InputFile:
        return self

    def write(self, data: bytes) -> None:
        self._store.write_new_file(self._name, data)
        self._size = len(data)


class _NewFile(io.BytesIO):
    def __init__(self, file: TableFile) -> None:
        self._file = file

    def close(self) -> None:
        if not self.closed:
            data = self.getvalue()
            super().close()
            self._file.write(data)
