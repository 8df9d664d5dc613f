"""The time zones in which a table is written, and the conversion between local times and instants.

A *local time* has no zone, like `timestamp` in PostgreSQL or `DATETIME` in MySQL. An *instant* has one. A zone is named
by "UTC", an IANA name or an offset such as "+08:00". `node.execution.host.time_zones` chooses the zones of a table.
"""

import datetime as dt
import functools
import re
from typing import TYPE_CHECKING, Any, Literal
from zoneinfo import ZoneInfo

import msgspec

from collect_node._data import times
from collect_node._data.text_times import has_zone
from collect_node._data.values import build_instant
from collect_node._plugin.errors import Permanent
from collect_node._plugin.remedies import SetOption

if TYPE_CHECKING:
    from collect_node._plugin.data import SinkHistory

UTC = "UTC"
ZONE_FORMS = 'an IANA name such as "Europe/Berlin", "UTC", or an offset such as "+08:00"'
OFFSET = re.compile(r"([+-])(0\d|1[0-4]):([0-5]\d)", re.ASCII)
_UTC_NAMES = re.compile(r"(etc/)?(utc|uct|gmt|zulu|universal|greenwich)([+-]?0)?|[+-]00:00", re.IGNORECASE)
_SECOND = 10**9
_EPOCH = times.EPOCH.replace(tzinfo=None)
_RULE_SECONDS = (-62_000_000_000, 253_000_000_000)
"""About the years 5 and 9987. A time beyond them has the offset of that year, because `datetime` cannot hold it."""

ZoneUse = Literal["query", "expression", "step", "to_local", "to_instant"]
"""What a zone decides. The last two are the conversions of `TableZones`."""


def normalize_zone(name: str) -> str:
    """Return "UTC" for its other names, such as "Etc/UTC" and "+00:00". Any other name stays as it is."""
    return UTC if _UTC_NAMES.fullmatch(name) else name


@functools.lru_cache(maxsize=64)
def load_zone(name: str) -> dt.tzinfo:
    """Return the rules of a zone. Raises Permanent if they are unknown."""
    if offset := OFFSET.fullmatch(name):
        length = dt.timedelta(hours=int(offset[2]), minutes=int(offset[3]))
        return dt.timezone(-length if offset[1] == "-" else length)

    remedy = SetOption("data_timezone", "Europe/Berlin")
    unknown = Permanent(f"the rules of the time zone {name!r} are unknown; name it, as in: {remedy}", code="options")
    if name == "localtime":  # it would be the zone of this host, not that of the server
        raise unknown
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise unknown from None


@functools.lru_cache(maxsize=64)
def repeats_hours(name: str) -> bool:
    """Check whether the clocks of a zone were set back between 2000 and 2030. True if its rules are unknown."""
    try:
        zone = load_zone(name)
    except Permanent:
        return True
    months = [dt.datetime(year, month, 1, tzinfo=zone) for year in range(2000, 2031) for month in range(1, 13)]
    offsets = [month.utcoffset() or dt.timedelta() for month in months]
    return offsets != sorted(offsets)


class TableZones(msgspec.Struct, frozen=True, omit_defaults=True):
    """The zones in which the rows of one table are written. A table without a record has the defaults.

    Attributes:
        source: Queries, views and expressions are evaluated in it.
        to_local: An instant that goes into a column without a zone becomes the local time of this zone.
        to_instant: A local time that goes into a column with a zone is taken to be in this zone.

    """

    source: str = UTC
    to_local: str = UTC
    to_instant: str = UTC

    def get_conversion_zone(self, column_kind: str) -> str:
        """Return the zone in which values are converted for a column of this kind of type."""
        return {"datetime": self.to_local, "timestamp": self.to_instant}.get(column_kind, UTC)

    def convert_time(self, value: Any, column_kind: str, field_kind: str = "") -> Any:
        """Return a value of the source as a column stores it, or the value itself if it needs no conversion."""
        zone = self.get_conversion_zone(column_kind)
        if zone == UTC or not needs_conversion(value, column_kind, field_kind):
            return value
        return (to_local_time if column_kind == "datetime" else to_instant)(value, zone)

    def restore_time(self, stored: Any, *, was_instant: bool) -> Any:
        """Undo `convert_time`. Of two instants with the same local time, return the earlier one."""
        if not isinstance(stored, str | dt.datetime) or has_zone(stored) == was_instant:
            return stored
        if was_instant:
            return stored if self.to_local == UTC else to_instant(stored, self.to_local, is_earlier=True)
        return stored if self.to_instant == UTC else to_local_time(stored, self.to_instant)


UTC_ZONES = TableZones()


def needs_conversion(value: Any, column_kind: str, field_kind: str = "") -> bool:
    """Check whether a value has a zone and its column has none, or the reverse. `field_kind`: the declared kind."""
    if column_kind not in ("datetime", "timestamp") or not isinstance(value, str | dt.date):
        return False
    is_instant = value.tzinfo is not None if isinstance(value, dt.datetime) else has_zone(value)
    return (is_instant or field_kind == "timestamp") != (column_kind == "timestamp")


def to_local_time(instant: Any, zone: str) -> Any:
    """Return the local time of an instant. A value that is no point in time, such as "infinity", stays as it is."""
    nanoseconds = _count_nanoseconds(instant)
    if nanoseconds is None:
        return instant
    moment = _build_moment(nanoseconds).replace(tzinfo=dt.UTC).astimezone(load_zone(zone))
    return build_instant("datetime", nanoseconds + _count_offset(moment))


def to_instant(local_time: Any, zone: str, *, is_earlier: bool = False) -> Any:
    """Return the instant of a local time. If the clocks repeat or skip it, choose the later one, as PostgreSQL does."""
    nanoseconds = _count_nanoseconds(local_time)
    if nanoseconds is None:
        return local_time
    offsets = _list_offsets(nanoseconds, zone)
    return build_instant("timestamp", nanoseconds - (max(offsets) if is_earlier else min(offsets)))


def find_clock_change(local_time: Any, zone: str) -> Literal["repeated", "skipped", ""]:
    """Tell whether the clocks of a zone show a local time twice, or never."""
    nanoseconds = _count_nanoseconds(local_time)
    before, after = (0, 0) if nanoseconds is None else _list_offsets(nanoseconds, zone)
    if before == after:
        return ""
    return "repeated" if before > after else "skipped"


def _count_nanoseconds(value: Any) -> int | None:
    try:
        return times.parse_instant(value.strip()) if isinstance(value, str) else times.count_nanoseconds(value)
    except ValueError:
        return None


def _build_moment(nanoseconds: int) -> dt.datetime:
    first, last = _RULE_SECONDS
    return _EPOCH + dt.timedelta(seconds=min(max(nanoseconds // _SECOND, first), last))


def _count_offset(moment: dt.datetime) -> int:
    return times.count_nanoseconds(moment.utcoffset() or dt.timedelta())


def _list_offsets(local_nanoseconds: int, zone: str) -> tuple[int, int]:
    """Return the offsets before and after a change of the clocks at this local time. Usually they are equal."""
    moment = _build_moment(local_nanoseconds).replace(tzinfo=load_zone(zone))
    return _count_offset(moment), _count_offset(moment.replace(fold=1))


class TimeZones:
    """Tells a plugin the zones of the job's table. This default is for a plugin outside of a node: all are UTC."""

    def report_source_server(self, zone: str) -> None:
        """For a source: name the zone of the server to which it has connected."""

    async def find_source_zone(self) -> str:
        """Return `TableZones.source`. It may ask the sink, so call it only if the zone is needed."""
        return UTC

    def choose_zones(self, history: "SinkHistory") -> TableZones:  # noqa: ARG002 -- for the node
        """For a sink: return the zones of the table with this history."""
        return UTC_ZONES

    def report_use(self, use: ZoneUse) -> None:
        """Say that a result depends on a zone, so that the user is told which one it is."""
