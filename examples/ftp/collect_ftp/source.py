"""The source `ftp`: decides which files a run reads, and reads them so that a shard can resume after any batch."""

import codecs
import csv
import hashlib
import itertools
import posixpath
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from typing import IO

from collect_ftp.server import FtpOptions, RemoteFile, connect, list_csv_files
from collect_node.plugin import Batch, CollectContext, CollectRequest, Permanent, Record, Rejected, ShardPlan, Source


class FtpSource(Source[FtpOptions]):
    """Rows of the new and changed CSV files on an FTP server."""

    modes = frozenset({"incremental"})
    tracks_changes = True  # the cursor is `source_state`, so a task needs no cursor field
    deterministic = False  # a file may change between two attempts of a shard
    operational_options = frozenset({"password", "min_age", "timeout"})  # changing these keeps the cursor

    def plan(self, request: CollectRequest) -> list[ShardPlan]:
        """Plan one shard for each folder that has unread files."""
        with connect(self.context, self.options.folder) as ftp:
            files = list(list_csv_files(ftp, self.options.folder))

        stamps = {}
        folders = defaultdict(list)
        for file in files:
            stamp = f"{file.size} bytes, {file.modified}"
            if request.source_state.get(file.path) != stamp and self._is_complete(file):
                stamps[file.path] = stamp
                folders[posixpath.dirname(file.path)].append(file.path)

        for path in stamps.keys() & request.source_state.keys():
            self._warn_of_repeated_rows(request, path)
        self.source_state = stamps
        return [ShardPlan(key=str(number), end=paths) for number, paths in enumerate(folders.values())]

    def _is_complete(self, file: RemoteFile) -> bool:
        """Check that a file is not being uploaded. A time far in the future must not hold it back for ever."""
        age = abs(self.context.clock() - file.modified.timestamp())
        if age < self.options.min_age:
            self.context.log("a file is left for a later run, because it is younger than min_age", file=file.path)
            return False
        return True

    def _warn_of_repeated_rows(self, request: CollectRequest, path: str) -> None:
        if not request.all_sinks_upsert:
            self.context.warn(f"{path} has changed and is read again from its start, so rows may be stored twice")

    def collect(self, context: CollectContext) -> Iterator[Batch]:
        """Yield the rows of the shard's files. A position is [index of a file, its checksum, rows read from it]."""
        paths: list[str] = context.shard.end
        position = context.resume
        first_index, stored_checksum, stored_rows = position or (0, "", 0)

        for index in range(first_index, len(paths)):
            # Download first: a server ends a transfer that stalls, as it would while the sinks are behind.
            with tempfile.TemporaryFile() as download:
                checksum = self._download_file(paths[index], download)

                # A count of rows is meaningful only for the content in which they were counted.
                count = 0
                if index == first_index and checksum == stored_checksum:
                    count = stored_rows
                elif index == first_index and stored_rows:
                    self._warn_of_repeated_rows(context.request, paths[index])

                rows = itertools.islice(read_rows(paths[index], download), count, None)
                while chunk := list(itertools.islice(rows, context.batch_records)):
                    count += len(chunk)
                    end = [index, checksum, count]
                    records = [row for row in chunk if isinstance(row, dict)]
                    rejected = [row for row in chunk if isinstance(row, Rejected)]
                    yield Batch(stream="", records=records, start=position, end=end, rejected=rejected)
                    position = end

    def _download_file(self, path: str, download: IO[bytes]) -> str:
        """Copy a file of the server into `download`, and return its checksum."""
        checksum = hashlib.sha256()

        def store(block: bytes) -> None:
            download.write(block)
            checksum.update(block)

        # Each file gets its own connection, because a server also closes one that is idle.
        with connect(self.context, path) as ftp:
            ftp.retrbinary(f"RETR {path}", store)
        download.seek(0)
        return checksum.hexdigest()


def read_rows(path: str, download: IO[bytes]) -> Iterator[Record | Rejected]:
    """Yield each row of a CSV file, with the fields `_file` and `_row`. Reject those that do not fit the header."""
    text = codecs.iterdecode(download, "utf-8-sig")
    lines = (values for values in csv.reader(text, strict=True) if values)
    try:
        names = ["_file", "_row", *next(lines, [])]
        if len(set(names)) < len(names):  # a dict would keep only one of the values
            raise Permanent(f"{path} has two columns of one name, or _file or _row", remedy="rename the column")

        for number, values in enumerate(lines, 1):
            row = [path, number, *values]
            if len(row) == len(names):
                yield dict(zip(names, row, strict=True))
            else:
                yield Rejected(row, "the row has another number of values than the header")
    except (csv.Error, UnicodeDecodeError) as error:
        raise Permanent(f"{path} is not CSV in UTF-8: {error}", remedy="correct the file, or remove it") from error
