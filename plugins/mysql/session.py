"""Decides the settings of a session, so that those of the server neither cut a result nor break a statement.

A session inherits the global variables, and whatever `init_connect` sets. Any user may change the variables that are
set here. Those that only give a user's own SQL its meaning, such as `ANSI_QUOTES`, stay as the server has them.
"""

from typing import NamedTuple

READ_DEFAULTS = (
    "SELECT @@max_allowed_packet, @@time_zone, @@system_time_zone, @@version, @@sql_mode, @@default_storage_engine "
    "LIMIT 1"
)
"""Returns the fields of `SessionDefaults`. LIMIT takes precedence over `sql_select_limit`, which may be 0."""
READ_SETTINGS = """
SET max_sort_length = 16384, sort_buffer_size = CAST(greatest(@@sort_buffer_size, 2097152) AS UNSIGNED),
sql_mode = concat(@@sql_mode, ',ALLOW_INVALID_DATES')"""
"""Further settings of a session that reads. By default the server sorts by the first 1024 bytes of a value only, and
refuses to compare a column with an invalid date that the column holds.
"""

_COMMON_SETTINGS = (
    "NAMES utf8mb4 COLLATE utf8mb4_general_ci",  # what the driver has asked for, and assumes
    "time_zone = '+00:00'",
    "lc_messages = 'en_US'",  # some errors are recognized by their text
    "sql_quote_show_create = 1",
    # These cut a result without an error.
    "sql_select_limit = 18446744073709551615",
    "group_concat_max_len = 1073741823",
    "max_sort_length = CAST(greatest(@@max_sort_length, 1024) AS UNSIGNED)",
    # These refuse a statement that reads or changes many rows.
    "sql_big_selects = 1",
    "sql_safe_updates = 0",
    # These change what a statement does.
    "autocommit = 1",
    "completion_type = 'NO_CHAIN'",
    "sql_auto_is_null = 0",
    "unique_checks = 1",
)
_MYSQL_8_SETTINGS = "/*!80000 , explicit_defaults_for_timestamp = 1 */"
"""Otherwise a new TIMESTAMP column may get the current time at each update. Older servers skip the comment."""
_MARIADB_SETTINGS = """/*M!101100 , explicit_defaults_for_timestamp = 1, max_recursive_iterations = 4294967295,
idle_transaction_timeout = 0, idle_readonly_transaction_timeout = 0, idle_write_transaction_timeout = 0 */"""
"""A recursive query would end early without an error. `wait_timeout` ends a transaction of ours that stalls."""
_ENGINES_WITHOUT_TRANSACTIONS = frozenset({"myisam", "mrg_myisam", "aria", "memory", "csv", "archive", "blackhole"})
_ADDED_MODES = ("STRICT_ALL_TABLES", "NO_AUTO_VALUE_ON_ZERO")
"""Refuse values that do not fit, and store an AUTO_INCREMENT of 0 as it is."""
_REMOVED_MODES = frozenset({
    "TRADITIONAL", "NO_ZERO_DATE", "NO_ZERO_IN_DATE", "EMPTY_STRING_IS_NULL",  # they refuse or change stored values
    "ANSI", "NO_TABLE_OPTIONS", "NO_KEY_OPTIONS", "NO_FIELD_OPTIONS",  # they shorten SHOW CREATE TABLE
    "HIGH_NOT_PRECEDENCE",
})  # fmt: skip
"""The server also lists the parts of a combination such as ANSI, and these stay."""
_FOREIGN_DIALECTS = frozenset({"ORACLE", "MSSQL", "POSTGRESQL", "DB2", "MAXDB", "MYSQL323", "MYSQL40"})
"""Modes that change types and definitions: in ORACLE, a `date` column is a `datetime`. A user's SQL may need them."""


class SessionDefaults(NamedTuple):
    """The variables with which a session has begun.

    Attributes:
        max_packet: The bytes of the longest statement that the server accepts.
        time_zone: The name or the offset of the server's zone, or SYSTEM.
        zone_abbreviation: The abbreviation of the zone of the server's host.
        version: The version of the server. The one in the greeting may be that of a proxy.
        sql_mode: The modes, separated by commas.
        engine: The engine of a new table.

    """

    max_packet: int
    time_zone: str
    zone_abbreviation: str
    version: str
    sql_mode: str
    engine: str

    def format_settings(self, *, may_run_user_sql: bool) -> str:
        """Return the assignments of the SET statement that prepares the session."""
        removed = _REMOVED_MODES if may_run_user_sql else _REMOVED_MODES | _FOREIGN_DIALECTS
        modes = [mode for mode in self.sql_mode.split(",") if mode and mode not in removed]
        settings = [*_COMMON_SETTINGS, f"sql_mode = '{','.join([*modes, *_ADDED_MODES])}'"]

        # Rows and checkpoints must be committed together, and a MEMORY table cannot hold long values.
        if self.engine.lower() in _ENGINES_WITHOUT_TRANSACTIONS:
            settings.append("default_storage_engine = InnoDB")
        settings.append("default_tmp_storage_engine = InnoDB")

        own_settings = _MARIADB_SETTINGS if "MariaDB" in self.version else _MYSQL_8_SETTINGS
        return f"{', '.join(settings)} {own_settings}"
