"""The real archive on a database in memory."""

import contextlib
import os
import sqlite3
import weakref
from pathlib import Path

from state.storage.archive import Archive


class MemoryArchive(Archive):
    def __init__(self) -> None:
        self._database = sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
        weakref.finalize(self, self._database.close)
        super().__init__(Path(os.devnull))

    def _connect(self, on_error: contextlib.ExitStack) -> sqlite3.Connection:
        return self._database
