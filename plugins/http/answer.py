"""Decides what to do with a response: accept or ignore it, wait, retry, or fail with the API's own words.

The rules of the task come first, then the defaults:

    429, an empty quota, Retry-After    wait. Limits end after minutes or hours, so keep waiting for up to a day
    202 for a GET                       wait: the answer is being prepared
    408, 425, 5xx, unreadable bodies    try again, as often as the task's retry policy says
    other 4xx                           an error. Some APIs report a limit with 403; the body then says so
    200 with `success: false`           an error, if it comes without records
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Annotated, Any, Literal

import msgspec

from collect_node.plugin import CollectError, Permanent, Retryable, ordering
from collect_node.plugin.options import InvalidOption, about, formerly
from plugins.http.fetch import Answer
from plugins.http.selector import Selector, is_true

LONGEST_WAIT = 86_400.0
"""Seconds. A longer wait is shortened to one day, and after a day without progress a limit fails the run."""

Action = Literal["accept", "ignore", "wait", "retry", "fail"]

_AGAIN = frozenset({408, 425})
_HINTS = {401: "; check the credentials of the task", 404: "; check the URL"}
LIMITED = re.compile(r"rate.?limit|limit.?exceeded|quota|throttl|too many requests", re.IGNORECASE)
_REMAINING = ("X-RateLimit-Remaining", "X-Rate-Limit-Remaining", "RateLimit-Remaining")
_RESET = (
    "Retry-After",
    "X-RateLimit-Reset",
    "X-Rate-Limit-Reset",
    "RateLimit-Reset",
    "X-RateLimit-Reset-After",
)


class Rule(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to treat a response that matches `status` and `when`."""

    status: Annotated[int | None, about("The status code. By default any.", 404)] = None
    when: Annotated[
        str | None,
        about("A path or JMESPath expression in the response that must be true.", "status != 'DONE'"),
    ] = None
    action: Annotated[
        Action,
        about(
            "`accept`: read its records. `ignore`: there are no records. `wait`: ask again later, for up to a day. "
            "`retry`: ask again, as often as `[retry]` says. `fail`: the run fails.",
            "ignore",
        ),
        formerly("means", accept="records", ignore="nothing", retry="again", fail="error"),
    ]
    retry_after: Annotated[
        float | str | None,
        about("Seconds to wait, or the path to a delay or a retry time in the response.", 5, "header:X-Retry-In"),
        formerly("after"),
    ] = None

    def __post_init__(self) -> None:
        if self.status is None and self.when is None:
            raise InvalidOption("status", "is missing", remedy="say which answers are meant, with status, when or both")
        for name, path in (("when", self.when), ("retry_after", self.retry_after)):
            check_path(name, path)

    def fits(self, answer: Answer) -> bool:
        return self.status in (None, answer.status) and (self.when is None or is_true(Selector(self.when).find(answer)))


def check_path(field: str, path: Any) -> None:
    """Refuse an option that is not a valid path. Values other than text are not checked."""
    try:
        Selector(path if isinstance(path, str) else "")
    except ValueError as error:
        raise InvalidOption(
            field,
            f"is not a path: {error}",
            allowed='keys joined by dots, JMESPath, "header:NAME" or "link:next"',
        ) from None


def judge(answer: Answer, rules: Sequence[Rule], now: float) -> Literal["accept", "ignore"]:
    """Whether the answer has records to read or none. Raises the error that any other answer means."""
    rule = next((rule for rule in rules if rule.fits(answer)), None)
    action = _default(answer) if rule is None else rule.action
    if action in ("accept", "ignore"):
        return action
    after = None if rule is None else rule.retry_after
    raise refusal(answer, action, _delay(answer, after, now) if action == "wait" or after is not None else None)


def refusal(answer: Answer, action: Action, after: float | None = None) -> CollectError:
    code = f"http-{answer.status}"
    if action == "wait":
        return Retryable(answer.words, after=after, give_up_after=LONGEST_WAIT, code=code)
    if action == "retry":
        return Retryable(answer.words, after=after, code=code)
    return Permanent(answer.words + _HINTS.get(answer.status, ""), code=code)


def _default(answer: Answer) -> Action:
    status, headers = answer.status, answer.headers
    if status == 202 and answer.request.method == "GET":  # it is being prepared
        return "wait"
    if status < 300:
        return "accept"
    if status == 429 or "Retry-After" in headers:
        return "wait"
    if status >= 500 or status in _AGAIN:
        return "retry"
    limited = _first(headers, _REMAINING) == "0" or LIMITED.search(answer.excerpt)
    return "wait" if status == 403 and limited else "fail"


def _delay(answer: Answer, after: float | str | None, now: float) -> float | None:
    """Seconds to wait; None if neither the rule nor the answer says."""
    if isinstance(after, float):
        return after
    return seconds_until(_first(answer.headers, _RESET) if after is None else Selector(after).find(answer), now)


def seconds_until(value: Any, now: float) -> float | None:
    """Seconds until a reset: a number of seconds, seconds or milliseconds since 1970, or a date. None: none of
    these.
    """
    key = ordering.to_sort_key(value)
    if key is not None and key[0] == ordering.NUMBER:
        moment = key[1] / 1000 if key[1] > 1e11 else key[1]
        wait = float(moment - now if moment > 1e9 else moment)
    elif key is not None and key[0] == ordering.INSTANT:
        wait = float(key[1] / 1e9 - now)
    else:
        try:
            moment = parsedate_to_datetime(str(value))
        except ValueError:
            return None
        wait = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() - now
    return min(max(0.0, wait), LONGEST_WAIT)


def _first(headers: Mapping[str, str], names: Iterable[str]) -> str | None:
    return next((headers[name] for name in names if name in headers), None)
