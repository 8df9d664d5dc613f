"""What a MySQL or MariaDB server says about its binary log: its settings, its end, and what is visible of it."""

import asyncio
import time
from collections.abc import Collection, Mapping
from typing import NamedTuple, Self

from collect_node.plugin import Permanent
from plugins.mysql.binlog_events import Query
from plugins.mysql.dialect import Mysql
from plugins.mysql.position import BinlogPosition, LogOffset
from plugins.mysql.statements import mentions_name
from plugins.sql.database import PLACEHOLDER, Row

WAIT_SECONDS = 0.003
"""The time between two looks at transactions that are logged, but not visible yet."""
XA_WAIT_SECONDS = 0.5
"""MariaDB counts an XA COMMIT as visible a moment too early. A transaction that stays prepared for this long is not
being committed."""
COMMIT_GROUPS = 6
"""When this many groups of transactions have committed, so has one that was logged before. The server's pipeline holds
three."""
_VARIABLES = """
SHOW GLOBAL VARIABLES WHERE variable_name IN ('log_bin', 'binlog_format', 'binlog_row_image', 'log_slave_updates',
  'log_replica_updates', 'lower_case_table_names', 'gtid_mode', 'server_uuid', 'server_id', 'version')"""
_PROGRAMS = """
SELECT action_statement FROM information_schema.triggers UNION ALL
SELECT routine_definition FROM information_schema.routines WHERE routine_schema <> 'sys' UNION ALL
SELECT view_definition FROM information_schema.views WHERE table_schema NOT IN ('sys', 'mysql')"""


class MysqlServer(NamedTuple):
    """A server with its global `variables`."""

    variables: Mapping[str, str]

    @classmethod
    async def read(cls, db: Mysql) -> Self:
        return cls({name.lower(): str(value) for name, value in await db.fetch_rows(_VARIABLES)})

    @property
    def is_mariadb(self) -> bool:
        return "MariaDB" in self.variables["version"]

    @property
    def unique_id(self) -> str:
        return self.variables.get("server_uuid") or self.variables["server_id"]

    @property
    def logs_whole_rows(self) -> bool:
        return self.variables.get("binlog_row_image", "FULL") in ("FULL", "FULL_NODUP")

    def fold_name(self, name: str) -> str:
        """Return the name of a database or table in the form in which the server compares it."""
        return name if self.variables["lower_case_table_names"] == "0" else name.lower()

    async def read_log_status(self, db: Mysql) -> Row:
        """Return the current file, its size, `binlog_do_db` and `binlog_ignore_db`, and MySQL's GTIDs."""
        version = [int(part) for part in self.variables["version"].split(".")[:2]]
        is_renamed = not self.is_mariadb and version >= [8, 2]
        rows = await db.fetch_rows("SHOW BINARY LOG STATUS" if is_renamed else "SHOW MASTER STATUS")
        if not rows:
            raise Permanent(f"{db.label}: writes no binary log; set log_bin in its configuration", code="server")
        return rows[0]

    async def find_log_end(self, db: Mysql) -> LogOffset:
        return LogOffset.parse(*(await self.read_log_status(db))[:2])

    async def find_start(self, db: Mysql) -> BinlogPosition:
        """Return the position at the end of the log."""
        file, offset, *_ = await self.read_log_status(db)
        gtids = None
        if self.is_mariadb:
            [[gtids]] = await db.fetch_rows(f"SELECT BINLOG_GTID_POS({PLACEHOLDER}, {offset})", file)
        elif self.variables.get("gtid_mode") == "ON":
            await self.wait_until_visible(db)  # the set may then have later transactions too, but it has no gap
            gtids = (await self.read_log_status(db))[4]
        return BinlogPosition(file, offset, gtids=gtids)

    async def has_executed(self, db: Mysql, gtids: str | None) -> bool:
        """Check whether the server has all these transactions. Without any, nothing shows where it comes from."""
        if not gtids:
            return False
        are_from_mysql = ":" in gtids
        if self.is_mariadb == are_from_mysql:  # they are those of the other system
            return False

        if not self.is_mariadb:
            [[is_subset]] = await db.fetch_rows(f"SELECT GTID_SUBSET({PLACEHOLDER}, @@GLOBAL.gtid_executed)", gtids)
            return bool(is_subset) and self.variables.get("gtid_mode") == "ON"
        [[state]] = await db.fetch_rows("SELECT @@gtid_binlog_state")
        logged, wanted = (dict(gtid.rsplit("-", 1) for gtid in text.split(",") if gtid) for text in (state, gtids))
        return all(int(logged.get(origin, -1)) >= int(number) for origin, number in wanted.items())

    async def find_missing_settings(self, db: Mysql, database: str) -> dict[str, str]:
        """Return the problem and its remedy for each wrong setting, and for missing "privileges"."""
        variables = self.variables
        problems = {}
        if variables["log_bin"] != "ON":
            problems["log_bin"] = "the server writes no binary log; set log_bin in its configuration, and restart it"
        value = variables["binlog_format"]
        if value != "ROW":
            problems["binlog_format"] = (
                f"the binary log does not name each changed row (binlog_format = {value}); set binlog_format = ROW on "
                "the server: run `SET GLOBAL binlog_format = 'ROW'`, and add it to the configuration"
            )
        if variables.get("log_replica_updates", variables.get("log_slave_updates")) == "OFF" and await _is_replica(db):
            problems["log_slave_updates"] = (
                "the server is a replica that does not log the changes of its primary; set log_slave_updates in its "
                "configuration and restart it, or follow the primary"
            )

        try:
            status = await self.read_log_status(db) if variables["log_bin"] == "ON" else ("", 0, "", "")
        except Permanent as error:
            if error.code != "permission":
                raise
            return problems | {"privileges": await explain_grant(db, "REPLICATION SLAVE, REPLICATION CLIENT", "*.*")}

        included, excluded = status[2:4]
        is_left_out = database not in included.split(",") if included else database in excluded.split(",")
        if is_left_out:
            option = "add it to binlog_do_db" if included else "remove it from binlog_ignore_db"
            problems["filter"] = f"the binary log leaves out the database {database}; {option}, and restart the server"
        return problems

    async def list_risks(self, db: Mysql) -> list[str]:
        """Name the settings with which a copy may be wrong or slow."""
        risks = []
        if any((await self.read_log_status(db))[2:4]):
            risks.append(
                "the server has binlog_do_db or binlog_ignore_db, so it does not log a TRUNCATE or an ALTER TABLE of a "
                "session whose default database is left out; remove these options, and restart the server"
            )
        if not self.logs_whole_rows:
            image = self.variables["binlog_row_image"]
            risks.append(
                f"the binary log omits values (binlog_row_image = {image}), so some are read from the tables, and may "
                "be newer than their change; run `SET GLOBAL binlog_row_image = 'FULL'`"
            )
        return risks

    async def wait_until_visible(self, db: Mysql) -> None:
        """Wait until queries see all that is in the log now.

        A transaction is logged before it is committed. With semi-synchronous replication, that may take seconds.
        """
        if self.is_mariadb:
            await self._wait_for_mariadb_commits(db)
        else:
            await _wait_for_mysql_commits(db)

    async def _wait_for_mariadb_commits(self, db: Mysql) -> None:
        end = await self.find_log_end(db)
        while await read_snapshot_offset(db) < end:
            await asyncio.sleep(WAIT_SECONDS)

        # See `XA_WAIT_SECONDS`.
        prepared = set(await db.fetch_rows("XA RECOVER FORMAT = 'SQL'"))
        deadline = time.monotonic() + XA_WAIT_SECONDS
        while prepared and time.monotonic() < deadline:
            await asyncio.sleep(WAIT_SECONDS)
            prepared &= set(await db.fetch_rows("XA RECOVER FORMAT = 'SQL'"))

    async def measure_files(self, db: Mysql) -> dict[int, int]:
        """Return the number and the size of each file of the log."""
        return dict(LogOffset.parse(*row[:2]) for row in await db.fetch_rows("SHOW BINARY LOGS"))


async def read_snapshot_offset(db: Mysql) -> LogOffset:
    """Return the place in the log of MariaDB up to which the connection sees the transactions."""
    status = {name.lower(): value for name, value in await db.fetch_rows("SHOW STATUS LIKE 'binlog_snapshot_%'")}
    return LogOffset.parse(status["binlog_snapshot_file"], status["binlog_snapshot_position"])


async def explain_grant(db: Mysql, privileges: str, target: str) -> str:
    [[account]] = await db.fetch_rows("SELECT CURRENT_USER()")
    user, _, host = account.rpartition("@")
    return f"the user lacks a privilege; run `GRANT {privileges} ON {target} TO '{user}'@'{host}'`"


async def may_reach(db: Mysql, query: Query, databases: Collection[str]) -> bool:
    """Check whether a statement names one of the databases, or a trigger, routine or view that the user sees does."""
    texts = [query.database, query.text, *(text or "" for (text,) in await db.fetch_rows(_PROGRAMS))]
    return any(mentions_name(text, database) for text in texts for database in databases)


async def _is_replica(db: Mysql) -> bool:
    for statement in ("SHOW REPLICA STATUS", "SHOW SLAVE STATUS"):
        try:
            return bool(await db.fetch_rows(statement))
        except Permanent:  # an older server, or a privilege that only MariaDB has
            continue
    return any(int(count) for _, count in await db.fetch_rows("SHOW GLOBAL STATUS LIKE 'Slaves_running'"))


async def _wait_for_mysql_commits(db: Mysql) -> None:
    """Wait for the transactions that own a GTID now. Those without one are only counted; see `COMMIT_GROUPS`."""
    owners = await _read_gtid_owners(db)
    count = await _count_anonymous_commits(db)
    groups = 0
    while owners or (count and groups < COMMIT_GROUPS):
        await asyncio.sleep(WAIT_SECONDS)
        if owners:
            owners &= await _read_gtid_owners(db)
        if count:
            before = count
            count = await _count_anonymous_commits(db)
            if count < before:
                groups += 1


async def _read_gtid_owners(db: Mysql) -> set[str]:
    """Read which GTIDs are owned. A transaction owns its GTID from the time it is logged until it is committed."""
    [[owned]] = await db.fetch_rows("SELECT @@GLOBAL.gtid_owned")
    return {part for part in owned.replace(",", ":").split(":") if "#" in part}


async def _count_anonymous_commits(db: Mysql) -> int:
    """Count the transactions without a GTID that are logged, but not committed."""
    rows = await db.fetch_rows("SHOW GLOBAL STATUS LIKE 'Ongoing_anonymous_transaction_count'")
    return int(rows[0][1]) if rows else 0
