"""Decides what to do with a response: accept or ignore it, wait, retry, or fail with the API's own words.

Every plugin that sends HTTP requests asks here. The rules of the task come first, then the defaults:

    429, an empty quota, Retry-After    wait. Limits end after minutes or hours, so keep waiting for up to a day
    202 for a GET                       wait: the answer is being prepared
    408, 425, 5xx, unreadable bodies    try again, as often as the task's retry policy says
    other 4xx                           an error. Some APIs report a limit with 403; the body then says so
    200 with `success: false`           an error, if it comes without records
    200 with only an error message      an error, or a wait if it names a limit
    200 with `errors` of GraphQL        an error, also beside records

A wait for a rate limit is raised as `RateLimited`. A 202, a 503 and a rule for any status but 429 are not rate limits.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Annotated, Any, Literal

import msgspec

from collect_node._data import ordering
from collect_node._plugin.faults import Fault
from collect_node._plugin.local_faults import may_refuse_address
from collect_node._plugin.options import InvalidOption, about
from collect_node._plugin.remedies import Phrase, SetOption
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.http.fetch import HttpResponse
from plugins.http.selector import Selector, is_truthy
from plugins.http.session import RateLimited
from plugins.shared.records.error_messages import is_error_message

MAX_WAIT_SECONDS = 86_400.0
"""A longer wait is shortened to one day, and after a day without progress a rate limit fails the run."""
MAX_WAIT_IN_JOB = 65.0
"""Seconds that a job waits if a new attempt would lose its work. Most limits count by the second or by the minute."""

Action = Literal["accept", "ignore", "wait", "retry", "fail"]

_HINTS = {401: Phrase("http-login", "check the credentials of the task"), 404: "check the URL"}
RATE_LIMIT_PATTERN = re.compile(r"rate.?limit|limit.?exceeded|quota|throttl|too many requests", re.IGNORECASE)
_REMAINING_HEADERS = ("X-RateLimit-Remaining", "X-Rate-Limit-Remaining", "RateLimit-Remaining")
_RESET_HEADERS = (
    "Retry-After",
    "X-RateLimit-Reset",
    "X-Rate-Limit-Reset",
    "RateLimit-Reset",
    "X-RateLimit-Reset-After",
)


class ResponseRule(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to treat a response that matches `status` and `when`."""

    status: Annotated[int | None, about("The status code. By default any.", 404)] = None
    when: Annotated[
        str | None,
        about("A path or JMESPath expression in the response that must be true.", "status != 'DONE'"),
    ] = None
    action: Annotated[
        Action,
        about(
            "`accept`: read its rows. `ignore`: there are no rows. `wait`: ask again later, for up to a day. "
            "`retry`: ask again, as often as `[retry]` says. `fail`: the run fails.",
            "ignore",
        ),
    ]
    retry_after: Annotated[
        float | str | None,
        about("Seconds to wait, or the path to a delay or a retry time in the response.", 5, "header:X-Retry-In"),
    ] = None

    def __post_init__(self) -> None:
        if self.status is None and self.when is None:
            raise InvalidOption("status", "is missing", remedy="say which answers are meant, with status, when or both")
        check_selector("when", self.when)
        check_selector("retry_after", self.retry_after)

    def matches_response(self, response: HttpResponse) -> bool:
        return self.status in (None, response.status) and (
            self.when is None or is_truthy(Selector(self.when).extract_value(response))
        )


def check_selector(field: str, path: Any) -> None:
    """Refuse an option that is not a valid path. Values other than text are not checked."""
    if not path or not isinstance(path, str):
        return
    try:
        Selector(path)
    except ValueError as error:
        raise InvalidOption(
            field, f"is not a path: {error}", allowed='keys joined by dots, JMESPath, "header:NAME" or "link:next"'
        ) from None


def find_matching_rule(response: HttpResponse, rules: Sequence[ResponseRule]) -> ResponseRule | None:
    for rule in rules:
        if rule.matches_response(response):
            return rule
    return None


def classify_response(response: HttpResponse, rules: Sequence[ResponseRule], now: float) -> Literal["accept", "ignore"]:
    """Return whether the response has records or none. Raises the error that any other response means."""
    if not rules and response.status == 200:
        return "accept"
    rule = find_matching_rule(response, rules)
    action = _classify_without_rules(response) if rule is None else rule.action
    if action in ("accept", "ignore"):
        return action

    after = None if rule is None else rule.retry_after
    if isinstance(after, str):
        after = parse_retry_after(Selector(after).extract_value(response), now)
    elif after is None and action == "wait":
        after = parse_retry_after(_get_first_header(response.headers, _RESET_HEADERS), now)

    # A rule may only say how long a 429 lasts. For other statuses, it replaces the default meaning.
    is_rate_limit = _reports_rate_limit(response) if rule is None else response.status == 429
    if action == "wait" and is_rate_limit:
        raise build_rate_limit_error(response, after)
    if action == "fail" and rule is not None and rule.status == 403:  # so no other host is tried
        raise Permanent(response.summary, code="http-403")
    raise build_response_error(response, action, after)


def refuse_error_message(response: HttpResponse) -> None:
    """Raise the error that a response reports in spite of its status, if it has nothing else."""
    if not (isinstance(response.document, dict) and is_error_message(response.document)):
        return
    if RATE_LIMIT_PATTERN.search(response.excerpt):
        raise build_rate_limit_error(response)
    raise Permanent(
        f"{response.summary}; the response is an error message. If it is data, {SetOption('expect.records', 1)}",
        code=f"http-{response.status}",
    )


def build_rate_limit_error(response: HttpResponse, after: float | None = None) -> RateLimited:
    return RateLimited(response.summary, after=after, give_up_after=MAX_WAIT_SECONDS, code=f"http-{response.status}")


def build_response_error(response: HttpResponse, action: Action, after: float | None = None) -> CollectError:
    code = f"http-{response.status}"
    if action in ("wait", "retry"):
        max_wait = MAX_WAIT_SECONDS if action == "wait" else None
        return Retryable(response.summary, after=after, give_up_after=max_wait, code=code)
    if response.status in _HINTS:
        return Permanent(f"{response.summary}; {_HINTS[response.status]}", code=code)
    fault = Fault(may_be_local=may_refuse_address(response.status, response.excerpt))
    return Permanent(response.summary, code=code, fault=fault)


def is_success(method: str, status: int) -> bool:
    """Check whether the server has done what was asked. After a GET, a 202 means that the answer is not ready."""
    return status < 300 and (method, status) != ("GET", 202)


def _classify_without_rules(response: HttpResponse) -> Action:
    status = response.status
    if is_success(response.request.method, status):
        return "accept"
    if status == 202 or _reports_rate_limit(response) or "Retry-After" in response.headers:
        return "wait"
    if status >= 500 or status in (408, 425):
        return "retry"
    return "fail"


def _reports_rate_limit(response: HttpResponse) -> bool:
    """Check for a 429, or for a 403 whose headers or body name a limit."""
    if response.status != 403:
        return response.status == 429
    is_quota_empty = _get_first_header(response.headers, _REMAINING_HEADERS) == "0"
    return is_quota_empty or "Retry-After" in response.headers or bool(RATE_LIMIT_PATTERN.search(response.excerpt))


def parse_retry_after(value: Any, now: float) -> float | None:
    """Return the seconds until a reset, or None if the value does not say.

    The value is a delay, a Unix time in seconds or milliseconds, or a date.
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
    return min(max(0.0, wait), MAX_WAIT_SECONDS)


def _get_first_header(headers: Mapping[str, str], names: Iterable[str]) -> str | None:
    return next((headers[name] for name in names if name in headers), None)
