"""The DuckDB instances that the expressions of a process share, one for each time zone.

An instance reaches no file, address or extension.
"""

import contextlib
import functools
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

from collect_node._plugin.remedies import SetOption
from collect_node._plugin.time_zones import OFFSET, UTC, load_zone
from collect_node.platform.machine import find_cpu_clock
from collect_node.plugin import Permanent

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

MAX_CPU_SECONDS = 10.0
"""For one query. Ordinary expressions need a hundredth of a second, and the node kills a worker after 60."""
_POLL_SECONDS = 0.25
_CONFIG: dict[str, str | bool | int | float | list[str]] = {
    "threads": 1,
    "temp_directory": "",
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "allow_community_extensions": False,
    "allow_persistent_secrets": False,
    "python_enable_replacements": False,
}
_SETTINGS = (
    "Calendar = 'gregorian'",
    "ieee_floating_point_ops = false",  # otherwise 7 / 0 is infinity
    "enable_optimizer = false",  # it would hand conditions to pyarrow, and leave out parts that may fail
    "http_proxy = ''",
    "enable_external_access = false",
    "lock_configuration = true",
)


@functools.cache
def _create_instance(time_zone: str) -> "DuckDBPyConnection":
    import duckdb

    db = duckdb.connect(config=_CONFIG)
    settings = (f"TimeZone = {quote_text(_spell_zone(time_zone))}", *_SETTINGS)
    db.execute("; ".join(f"SET GLOBAL {setting}" for setting in settings))
    return db


def _spell_zone(zone: str) -> str:
    """Name a zone as DuckDB does. Raises Permanent if its rules are unknown."""
    load_zone(zone)
    offset = OFFSET.fullmatch(zone)
    if offset is None:
        return zone
    if offset[3] != "00":
        remedy = SetOption("data_timezone", "Asia/Kolkata")
        raise Permanent(f"expressions need a name for the time zone {zone}, as in: {remedy}", code="options")
    return f"Etc/GMT{-int(offset[1] + offset[2]):+d}"  # these names count the hours west of Greenwich


@contextlib.contextmanager
def open_cursor(time_zone: str = UTC) -> Iterator["DuckDBPyConnection"]:
    """Open a cursor for the calling thread. After a fatal error, the next caller gets a new instance."""
    import duckdb

    try:
        with _create_instance(time_zone).cursor() as cursor:
            yield cursor
    except (duckdb.FatalException, duckdb.InternalException):
        _create_instance.cache_clear()
        raise


@contextlib.contextmanager
def limit_cpu_time(cursor: "DuckDBPyConnection", seconds: float) -> Iterator[None]:
    """Interrupt the queries of a cursor after this much CPU time. They then raise `duckdb.InterruptException`."""
    read_clock = find_cpu_clock()
    deadline = read_clock() + seconds
    done = threading.Event()

    def watch_queries() -> None:
        while not done.wait(_POLL_SECONDS):
            if read_clock() > deadline:
                cursor.interrupt()

    watcher = threading.Thread(target=watch_queries, name="expression-limit", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()


def quote_text(text: str) -> str:
    """Return an SQL literal. Parameters are not used, because DuckDB would import pandas to inspect them."""
    return "'" + text.replace("'", "''") + "'"


def describe_error(error: Exception) -> str:
    """Return the first line of DuckDB's message without its class. The other lines show our query."""
    line = str(error).partition("\n")[0]
    return line.partition(" Error: ")[2].partition(". Use TRY(")[0].rstrip(".") or line
