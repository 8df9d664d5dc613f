"""Finds the name of a server's time zone.

Most servers have the zone `SYSTEM`, and tell only its abbreviation. "CST" may be China, Cuba or Chicago. So the server
is asked for its offset in each week since 1970, and the zone is the one of the IANA database that has the same offsets.
"""

import bisect
import datetime as dt
import importlib.resources
import itertools
import time
from collections.abc import Mapping, Sequence

from collect_node._plugin.time_zones import UTC, load_zone, normalize_zone
from plugins.sql.database import Database

SYSTEM = "SYSTEM"
_WEEK = 7 * 86_400
_DIGITS = "(" + " UNION ALL ".join(f"SELECT {digit} AS digit" for digit in range(16)) + ")"
_WEEKS = f"""
SELECT seconds FROM (SELECT (a.digit * 256 + b.digit * 16 + c.digit + 1) * {_WEEK} AS seconds
                     FROM {_DIGITS} AS a, {_DIGITS} AS b, {_DIGITS} AS c) AS weeks
WHERE seconds < {{now:.0f}}"""  # noqa: S608 -- constants

_system_zones: dict[tuple[str, str], str] = {}
"""The zones that this process has identified, by the server and its abbreviation."""


async def identify_zone(db: Database, setting: str, abbreviation: str) -> str:
    """Name the zone that the server's `setting` of `time_zone` means. Returns `SYSTEM` if no known zone matches."""
    if setting != SYSTEM:
        return normalize_zone(setting)
    if abbreviation == UTC:
        return UTC

    key = (db.label, abbreviation)
    if key not in _system_zones:
        _system_zones[key] = await _match_system_zone(db)
    return _system_zones[key]


def format_zone(zone: str, server_zone: str, server_setting: str) -> str:
    """Return the setting `time_zone` for a zone. The server knows names only if its time zone tables are loaded."""
    if zone == UTC:
        return "+00:00"
    return server_setting if zone == server_zone else zone


async def _match_system_zone(db: Database) -> str:
    weekly = await _fetch_offsets(db, _WEEKS.format(now=min(time.time(), 2**31 - 1)))
    distinct = set(weekly.values())
    if len(distinct) == 1:
        return normalize_zone(dt.timezone(distinct.pop()).tzname(None).removeprefix(UTC) or UTC)

    # This table has one name for all zones that have agreed since 1970.
    table = importlib.resources.files("tzdata").joinpath("zoneinfo", "zone1970.tab").read_text("utf-8")
    names = _select_zones([line.split("\t")[2] for line in table.splitlines() if not line.startswith("#")], weekly)
    if len(names) > 1:  # such as Berlin and Vienna, which once changed their clocks at different hours
        weeks = [start for start, end in itertools.pairwise(sorted(weekly)) if weekly[start] != weekly[end]]
        changes = {_find_change(name, start) for name in names for start in weeks}
        instants = " UNION ALL ".join(f"SELECT {change - before} AS seconds" for change in changes for before in (0, 1))
        names = _select_zones(names, await _fetch_offsets(db, instants))
    return names[0] if names else SYSTEM


async def _fetch_offsets(db: Database, instants: str) -> dict[int, dt.timedelta]:
    """Ask for the offset at each instant. `instants`: a query whose column `seconds` counts from 1970."""
    local_time = f"CONVERT_TZ(FROM_UNIXTIME(seconds), '+00:00', '{SYSTEM}')"  # the session has UTC
    offset = f"TIMESTAMPDIFF(SECOND, '1970-01-01', {local_time}) - seconds"
    rows = await db.fetch_rows(f"SELECT seconds, {offset} FROM ({instants}) AS instants")  # noqa: S608 -- numbers
    return {int(seconds): dt.timedelta(seconds=int(length)) for seconds, length in rows}


def _select_zones(names: Sequence[str], offsets: Mapping[int, dt.timedelta]) -> list[str]:
    return [name for name in names if all(_get_offset(name, seconds) == offset for seconds, offset in offsets.items())]


def _find_change(name: str, start: int) -> int:
    """Return the first second with another offset in the week that begins at `start`."""
    before = _get_offset(name, start)
    seconds = range(start, start + _WEEK + 1)
    return start + bisect.bisect_left(seconds, 1, key=lambda second: _get_offset(name, second) != before)


def _get_offset(name: str, seconds: int) -> dt.timedelta | None:
    return dt.datetime.fromtimestamp(seconds, load_zone(name)).utcoffset()
