"""Positions in the binary log of MySQL and MariaDB.

A position is a file and an offset. A file never grows again after a restart or a restore, so the time of its creation
tells it from another one with the same name. GTIDs are only needed to continue on another server, after a failover.
"""

from typing import NamedTuple, Self

import msgspec


class LogOffset(NamedTuple):
    """A place in the binary log. `number`: the extension of the file's name."""

    number: int
    at: int

    @classmethod
    def parse(cls, file: str, offset: int | str) -> Self:
        return cls(int(file.rpartition(".")[2] or 0), int(offset))


class BinlogPosition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A place between two transactions.

    Attributes:
        file, at: The file and the offset.
        created: When the file was created, in seconds since the epoch; 0 if that is not known yet.
        gtids: The transactions so far; None if some have no GTID.
        seeks: The server is still skipping `gtids`, so reading cannot resume at the offset.
        prepared: The start of the oldest XA transaction that is prepared, but has not ended. Reading resumes there.

    """

    file: str
    at: int
    created: int = 0
    gtids: str | None = None
    seeks: bool = False
    prepared: "BinlogPosition | None" = None

    @property
    def offset(self) -> LogOffset:
        return LogOffset.parse(self.file, self.at)


class GtidSet:
    """Transactions, written as in MySQL's `gtid_executed` or MariaDB's `gtid_binlog_pos`."""

    def __init__(self, text: str) -> None:
        self._parts: dict[str, str] = {}
        """A domain of MariaDB, or a server of MySQL with its tag -> its part of the text."""
        for member in filter(None, "".join(text.split()).split(",")):
            server, *parts = member.split(":")
            tag = ""
            if not parts:  # a GTID of MariaDB
                self.add_gtid(member)
            for part in parts:
                if part[0].isdigit():
                    self._parts[server + tag] = f"{self._parts.get(server + tag, server + tag)}:{part}"
                else:
                    tag = f":{part}"

    def add_gtid(self, gtid: str) -> None:
        source, _, number = gtid.rpartition(":")
        if not source:  # MariaDB keeps the last GTID of each domain
            self._parts[gtid.partition("-")[0]] = gtid
            return

        # MySQL keeps ranges of numbers. Merge the new number into them.
        known = self._parts.get(source, source)
        ranges = [[int(end) for end in part.split("-")] for part in known[len(source) :].split(":")[1:]]
        merged: list[list[int]] = []
        for ends in sorted([*ranges, [int(number)]]):
            if merged and ends[0] <= merged[-1][1] + 1:
                merged[-1][1] = max(merged[-1][1], ends[-1])
            else:
                merged.append([ends[0], ends[-1]])
        self._parts[source] = source + "".join([f":{first}-{last}" for first, last in merged])

    def __str__(self) -> str:
        return ",".join(self._parts.values())
