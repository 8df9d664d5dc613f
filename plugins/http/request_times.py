"""Decides from the times in an API's rows how an incremental run must write `{since}`. Pure.

- An API that writes its times in a layout of its own, such as `31.01.2024`, gets a `{since}` without a format in that
  layout.
- Unless the task states `timezone`, the API may understand `{since}` as a later time than is meant. That is so if it is
  sent as an instant although the rows have local times, or as a local time although the rows have an offset. It is then
  sent 14 hours earlier, which is enough for any zone. The rows that come in addition are filtered out.
"""

import re
from datetime import timedelta
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node._data.text_times import find_offset
from collect_node._data.times import EPOCH
from plugins.http.options import HttpOptions
from plugins.shared.reading.future import has_zone
from plugins.shared.records.formats import EPOCHS, compile_layout

_TIMES_OF_DAY = ("%H:%M:%S", "%H:%M", "%H:%M:%S.%f", "%I:%M:%S %p", "%I:%M %p")
_SEPARATORS = (" ", "T", ":", ", ")
_ZONES = ("", "Z", " GMT", " UTC", " %z", "%z")
_UNIX_TIME = re.compile(r"\d{9,}(\.\d+)?")


class TimeStyle(msgspec.Struct, frozen=True, omit_defaults=True):
    """How `{since}` is sent. `format`: for a placeholder that has none. `is_early`: it is sent 14 hours earlier."""

    format: str = ""
    is_early: bool = False


def is_unzoned_time(value: Any, layout: str) -> bool:
    """Check whether a value of a time field has neither a zone nor counts from 1970."""
    is_unix_time = layout in EPOCHS or _UNIX_TIME.fullmatch(str(value)) is not None
    return value is not None and not is_unix_time and not (":" in str(value) and has_zone(value))


def choose_style(example: Any, layout: str, options: HttpOptions) -> TimeStyle:
    """Return the style for an API that writes times like `example`. `layout` is "" for the standard form."""
    key = compile_layout(layout).read(example) if layout else ordering.to_sort_key(example)
    if key is None or key[0] != ordering.INSTANT:
        return TimeStyle()

    form = _find_format(example, layout, key[1]) if layout and options.sends_unformatted("since") else ""
    may_be_later = (options.sends_instant("since") and is_unzoned_time(example, layout)) or (
        options.sends_local_time("since") and bool(find_offset(example))
    )
    return TimeStyle(form, is_early=may_be_later and options.timezone is None)


def _find_format(example: Any, layout: str, nanoseconds: int) -> str:
    """Return the layout with the time of day that `example` has. Without it, the API sends a whole day."""
    if layout in EPOCHS or "%H" in layout or "%I" in layout:
        return layout
    moment = EPOCH + timedelta(microseconds=nanoseconds // 1000)
    forms = (
        f"{layout}{separator}{time}{zone}" for time in _TIMES_OF_DAY for separator in _SEPARATORS for zone in _ZONES
    )
    return next(
        (form for form in forms if _extract_pattern(moment.strftime(form)) == _extract_pattern(example)), layout
    )


def _extract_pattern(time: str) -> str:
    """Return what all times of one format have in common."""
    without_names = re.sub(r"[A-Z][a-z]+|[AP]M", "a", time.strip())
    return re.sub(r"\d+", "0", re.sub(r"-(?=\d{4}$)", "+", without_names))
