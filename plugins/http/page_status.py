"""Tells an empty last page from an error that an API reports with HTTP status 200, in a field such as `status`.

APIs have their own codes for success, so the field is compared with that of the page before.
"""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from plugins.http.envelope import normalize_name

MAX_STATUS_LENGTH = 40
"""A longer text is no code, and does not belong in a position."""

_STATUS_NAME = re.compile(r"stat|status|(status|error|err|result|return|ret|response)?code|ret|errno")
_MESSAGE_NAME = re.compile(r"(status|error|err|ret)?(message|msg)|detail|reason|info")
_GOOD_STATUS = re.compile(r"0|20\d|ok|success|empty|done|end|completed?|finished", re.IGNORECASE)
_END_WORDS = re.compile(r"\b(zero|no).?(more|result|data|record|row|item|content)|out.of.range", re.IGNORECASE)
_ERROR_WORDS = re.compile(
    r"err|fail|invalid|denied|expired|limit|quota|unauthori|forbidden|unavailable|time.?out|^(40[013]|429|5\d\d)\b",
    re.IGNORECASE,
)


class StatusChange(NamedTuple):
    """A field whose new value may mean an error. `is_error`: the value or the API's message says so."""

    name: str
    value: int | str
    is_error: bool


def read_status(document: Any) -> dict[str, int | str]:
    """Return the fields at the top of a response that say how the request went."""
    fields = _select_fields(document, _STATUS_NAME)
    return {name: value for name, value in fields.items() if 0 < len(str(value)) <= MAX_STATUS_LENGTH}


def find_status_change(document: Any, before: Mapping[str, Any]) -> StatusChange | None:
    """Compare a response with the status `before` it. A change that only announces the end of the rows is none."""
    for name, value in read_status(document).items():
        if value == before.get(name) or _GOOD_STATUS.fullmatch(str(value)):
            continue
        words = " ".join(map(str, [value, *_select_fields(document, _MESSAGE_NAME).values()]))
        if not _END_WORDS.search(words):
            return StatusChange(name, value, is_error=bool(_ERROR_WORDS.search(words)))
    return None


def _select_fields(document: Any, names: re.Pattern[str]) -> dict[str, int | str]:
    if not isinstance(document, dict):
        return {}
    return {
        key: value
        for key, value in document.items()
        if type(value) in (int, str) and names.fullmatch(normalize_name(key))
    }
