"""Checks that the log of a Delta table names no file outside its folder, before the package deltalake follows it.

The package opens two kinds of files by the name in the log: the sidecars of a checkpoint, and deletion vectors. It
accepts any URL for them, and sends requests for signed URLs past the rules of the network.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node._plugin.hosts import has_parent_segment
from collect_node.plugin import Permanent
from plugins.files.stores.store import FileStore
from plugins.lakes.table import read_parquet

if TYPE_CHECKING:
    import pyarrow as pa

LOG_FOLDER = "_delta_log"
_CHECKPOINT = re.compile(r"(\d{20})\.checkpoint(\..*)?\.(parquet|json)")
_FILE_NAME = re.compile(r"\w[\w.-]*")
_UUID_LENGTH = 20
"""Characters at the end of the relative path of a deletion vector. What precedes them is a folder."""


class LogGuard:
    """Confines the log of a Delta table to its folder.

    `label` names the table in errors. `uri`: its folder, as the package gets it.
    """

    def __init__(self, store: FileStore, label: str, uri: str) -> None:
        self._store = store
        self._label = label
        self._prefix = f"{uri.rstrip('/')}/"
        self._checked: set[str] = set()

    def _refuse(self, kind: str, path: str) -> Permanent:
        return Permanent(
            f"{self._label}: the table has a {kind} outside of its folder: {path.partition('?')[0][:200]}; "
            "use a copy of the table that has all its files",
            code="table",
        )

    def check_links(self, folder: Path) -> None:
        """Raise Permanent if the log in this local folder has a symbolic link."""
        for parent, folders, files in os.walk(folder):
            for name in (*folders, *files):
                if Path(parent, name).is_symlink():
                    raise self._refuse("link to a file", name)

    def check_checkpoints(self, names: list[str], version: int | None = None) -> None:
        """Raise Permanent if a checkpoint that a load may use has a foreign sidecar. `names`: the files of the log."""
        checkpoints = [match for match in map(_CHECKPOINT.fullmatch, names) if match]
        usable = [match for match in checkpoints if version is None or int(match[1]) <= version]

        # `match[1]` is the version. A load never goes back beyond the newest checkpoint that consists of one file, but
        # may skip a later one whose parts are incomplete.
        oldest = max((match[1] for match in usable if match[0].endswith(".checkpoint.parquet")), default="")
        for name in {match[0] for match in usable if match[1] >= oldest} - self._checked:  # `oldest` is complete
            for path in self._list_sidecars(f"{LOG_FOLDER}/{name}"):
                if not _FILE_NAME.fullmatch(path.removeprefix(f"{self._prefix}{LOG_FOLDER}/_sidecars/")):
                    raise self._refuse("sidecar file", path)
            self._checked.add(name)

    def _list_sidecars(self, name: str) -> Iterator[str]:
        actions: list[Any] = []
        with contextlib.suppress(FileNotFoundError):  # it has expired meanwhile
            if name.endswith(".json"):
                actions = msgspec.json.Decoder().decode_lines(self._store.read_file(name) or b"")
            else:
                for rows in read_parquet(self._store, name, ["sidecar"]):
                    if rows.num_columns:
                        actions += rows.drop_null().to_pylist()

        for action in actions:
            sidecar = action.get("sidecar") if isinstance(action, dict) else None
            if isinstance(sidecar, dict):
                yield str(sidecar.get("path"))

    def check_deletion_vectors(self, actions: "pa.Table") -> None:
        """Raise Permanent for a foreign deletion vector. `actions`: the flattened `add` actions of the table."""
        if "deletion_vector.cardinality" not in actions.column_names:
            return
        kinds = actions["deletion_vector.storageType"].to_pylist()
        for kind, path in zip(kinds, actions["deletion_vector.pathOrInlineDv"].to_pylist(), strict=True):
            if kind in (None, "i"):  # "i": it is in the log itself
                continue
            is_relative = kind == "u"  # otherwise it is an absolute URI
            relative = path[:-_UUID_LENGTH] if is_relative else path.removeprefix(self._prefix)
            is_plain = re.fullmatch(r"(\w[\w./=%-]*)?", relative) and not has_parent_segment(relative)
            is_elsewhere = not is_relative and relative == path
            if not is_plain or is_elsewhere:
                raise self._refuse("deletion vector", path)
