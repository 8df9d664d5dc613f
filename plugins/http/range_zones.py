"""Reports what the rows of a range reveal about the zone in which an API understands its bounds.

An incremental run asks for more and filters; see `plugins.http.request_times`. A range cannot, because a parameter such
as `day={since:%Y-%m-%d}` would then name another day.
"""

from collect_node._plugin.notices import NoticeText, as_note
from collect_node._plugin.outcomes import SHIFTED_PERIOD
from collect_node._plugin.remedies import SetOption
from plugins.http.options import HttpOptions
from plugins.http.selection import TimeFilter

_NAME_ZONE = ("name the API's time zone, for example: ", SetOption("source.timezone", "Asia/Shanghai"))


def find_shifted_period(selection: TimeFilter, options: HttpOptions) -> NoticeText | None:
    """Return a doubt if the zone is unknown, and the API has sent rows that lie just outside the range.

    An API that sends rows from far outside ignores the bounds, so its answer is complete.
    """
    if options.timezone is not None or selection.has_distant_rows:
        return None
    for bound in sorted(selection.exceeded_bounds):
        is_local_for_offset = options.sends_local_time(bound) and selection.offset
        if is_local_for_offset or (options.sends_instant(bound) and selection.has_local_times):
            return SHIFTED_PERIOD.attach(
                f"the range is sent in UTC, but the API has answered with rows whose {selection.field!r} is some hours "
                "outside it, so it seems to use another time zone",
                (*_NAME_ZONE, '. If it expects UTC, state "UTC"'),
            )
    return None


def list_zone_notes(selection: TimeFilter, options: HttpOptions) -> list[NoticeText]:
    """Say what may be wrong with the times in the requests, although no row has shown it."""
    notes = []
    # An incremental run sends `{since}` early enough, and an early `{until}` only leaves rows to the next run.
    formats = [pair for pair in options.local_formats if not (selection.is_open_ended and pair[0] != "now")]
    if options.timezone is None and formats and selection.offset:
        name, form = formats[0]
        notes.append(
            as_note(
                f"{{{name}:{form}}} is sent in UTC, but the API or the task has times with the offset "
                f"{selection.offset}; if the API expects its local time, {_NAME_ZONE[0]}{_NAME_ZONE[1]}"
            )
        )
    if "since" in options.all_placeholders and 2 * selection.outside > selection.fetched:
        notes.append(
            as_note(
                f"most rows that the API has sent for {{since}} were dropped, because their {selection.field!r} is "
                "outside the requested period; check the name and the format of the parameter, and whether the API "
                "also needs {until}"
            )
        )
    return notes
