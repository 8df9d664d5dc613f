"""Tells a page without rows from an error that an API reports with HTTP status 200, in a field such as `code`.

APIs have their own codes for success, and write their messages in any language. So the code of a page without rows is
compared with the *usual* one, which is that of the pages with rows. For a later page, that is the code of the page
before, which its position keeps. A first page has none before it, so `UsualStatus` remembers the code of other first
pages: those of the same tenant and endpoint, whichever task has asked and whatever id or date its URL had.
"""

import asyncio
import functools
import json
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from collect_node._plugin.remedies import SetOption
from collect_node.plugin import PluginContext
from plugins.http.options import Endpoint
from plugins.http.selector import format_keys, join_path
from plugins.shared.records.status_envelopes import Code, Keys, StatusEnvelope, read_codes, read_message

Status = dict[str, Code]
"""The codes of a response, by their paths."""

MAX_STATUS_WAIT = 2.0
"""Seconds for which a page without rows waits until another request has shown the usual code."""
STATUS_POLL_INTERVAL = 0.1
STATUS_TTL = 45 * 86_400.0
"""Seconds for which the cache keeps a usual code. A monthly task still finds it."""
STORE_INTERVAL = 3600.0
"""Seconds after which a process stores the same code again."""
MAX_REMEMBERED_APIS = 1000
_CACHE_KIND = "status"

_GOOD_STATUS = re.compile(r"20\d|ok|success|true|empty|done|end|completed?|finished", re.IGNORECASE)
_FAILURE_FLAG = re.compile(r"err|fail", re.IGNORECASE)
_HTTP_ERROR_CODE = re.compile(r"40[13]|429|5\d\d")
"""No message turns one of these codes into the end of a list, or into a success."""
_END_WORDS = re.compile(
    r"\b(zero|no).?(more|result|data(?!.?base)|record|row|item|content)|^\S+ out.of.range|(page|offset).*out.of.range",
    re.IGNORECASE,
)
_TROUBLE_WORDS = re.compile(
    r"connect|server|internal|access|permission|denied|forbidden|expired|quota|credit|requests|calls|unavailable",
    re.IGNORECASE,
)
"""With these, a message such as "no more requests today" is not about the rows."""
_VARIABLE_SEGMENT = re.compile(r"(?<=/)(?!v\d+(/|$))[^/]*\d[^/]*")
"""A part of a path that is an id or a date, and no version such as `v2`."""
_ERROR_WORDS = re.compile(
    r"err|fail|invalid|denied|expired|limit|quota|unauthori|forbidden|unavailable|time.?out|^(40[013]|429|5\d\d)\b",
    re.IGNORECASE,
)
_SUCCESS_MESSAGE = re.compile(r"\W*(ok|succe.*|.*successful(ly)?|.{0,4}成功.{0,3}|)\W*", re.IGNORECASE)


class StatusChange(NamedTuple):
    """A field whose value is not the usual one. `is_error`: the value or the API's message says so in English."""

    keys: Keys
    value: Code
    is_error: bool

    def __str__(self) -> str:
        return f"{join_path(self.keys)} = {self.value}"

    @property
    def is_http_error(self) -> bool:
        return _HTTP_ERROR_CODE.fullmatch(str(self.value)) is not None

    def format_rule(self, action: str) -> str:
        """Return the remedy of giving the responses with this code an action, as a clause that begins with a verb."""
        literal = json.dumps(self.value, ensure_ascii=False).replace("`", "\\`")
        condition = f"{format_keys(self.keys)} == `{literal}`"
        toml = f'response_actions = [{{when = {json.dumps(condition, ensure_ascii=False)}, action = "{action}"}}]'
        return str(SetOption("source.response_actions", [{"when": condition, "action": action}], f"set {toml}"))

    def suggest_rules(self) -> str:
        """Return the remedy for a page without rows that has this code."""
        return (
            f"run it again. If that code means that there are no more rows, {self.format_rule('ignore')}; with "
            'the action "retry", the page is requested again'
        )


def read_status(document: Any) -> Status:
    """Return the fields at the top of a response that say how the request went."""
    return {join_path(keys): code for keys, code in read_codes(document).items()}


def find_status_change(document: Any, usual: Mapping[str, Any]) -> StatusChange | None:
    """Compare a response with the `usual` status. A change that only announces the end of the rows is none."""
    for keys, value in read_codes(document).items():
        path = join_path(keys)
        if str(value) == str(usual.get(path)) or _is_good_code(path, value, usual):
            continue
        words = f"{value} {read_message(document)}"
        change = StatusChange(keys, value, is_error=bool(_ERROR_WORDS.search(words)))
        announces_end = _END_WORDS.search(words) and not _TROUBLE_WORDS.search(words)
        if change.is_http_error or not announces_end:
            return change
    return None


def _is_good_code(path: str, value: Code, usual: Mapping[str, Any]) -> bool:
    """Check whether a code that is not the usual one still means success."""
    if isinstance(value, bool):
        reports_failure = _FAILURE_FLAG.search(path) is not None
        return not isinstance(usual.get(path), bool) and value != reports_failure
    # Most APIs that have no code on success add a 0 at the end. But beside a usual 1 or 200, a 0 is an error.
    if str(value) == "0":
        return path not in usual
    if str(value) == "200" and str(usual.get(path)) == "0":  # the codes of this API are not those of HTTP
        return False
    return _GOOD_STATUS.fullmatch(str(value)) is not None


def announces_success(envelope: StatusEnvelope) -> bool:
    """Check for the message of a success. It only spares a doubt while the usual code is unknown."""
    has_error_code = any(_HTTP_ERROR_CODE.fullmatch(str(code)) for code in envelope.codes.values())
    return not has_error_code and _SUCCESS_MESSAGE.fullmatch(envelope.message) is not None


@dataclass(slots=True)
class _Memory:
    """What a process knows about the codes of one API. `status`: None until a page with rows has been read."""

    status: Status | None = None
    stored_at: float | None = None
    has_waited: bool = False


class UsualStatus:
    """Remembers the code of the pages of one endpoint that have rows.

    Args:
        context: The plugin context of the source. Its cache belongs to the tenant.
        endpoint: The request, with its placeholders.
        origin: The origin of its server.
        has_siblings: Whether other requests for first pages may be under way, here or in other shards.

    """

    def __init__(self, context: PluginContext, endpoint: Endpoint, origin: str, *, has_siblings: bool) -> None:
        self._cache = context.cache
        self._has_siblings = has_siblings
        path = _VARIABLE_SEGMENT.sub("*", endpoint.url.partition("?")[0].removeprefix(origin))
        keys = [f"{endpoint.method} {origin} {path}"]
        # The targets of a list and the tasks of a batch ask one API, even if their paths differ by a name.
        if context.internal.sibling_group:
            keys.append(f"{endpoint.method} {origin} {context.internal.sibling_group}")

        shared = {} if context.shared is None else context.shared
        if UsualStatus not in shared:
            shared[UsualStatus] = functools.lru_cache(MAX_REMEMBERED_APIS)(lambda _key: _Memory())
        self._memories: dict[str, _Memory] = {key: shared[UsualStatus](key) for key in keys}

    async def record_page(self, document: Any) -> None:
        """Remember the code of a response that has rows."""
        status = read_status(document)
        now = time.monotonic()
        # Each task of a batch may have a path of its own, so its group alone decides when to store.
        *_, widest = self._memories.values()
        is_due = widest.stored_at is None or now > widest.stored_at + STORE_INTERVAL
        for memory in self._memories.values():
            memory.status = status

        # Most APIs have no code, and these never need the cache.
        if status and is_due:
            widest.stored_at = now
            entries = dict.fromkeys(self._memories, msgspec.msgpack.encode(status))
            await self._cache.put(_CACHE_KIND, entries, ttl=STATUS_TTL)

    async def find_status(self) -> Status | None:
        """Return the usual status, or None if no page with rows is known."""
        known = (memory.status for memory in self._memories.values() if memory.status is not None)
        if (status := next(known, None)) is not None:
            return status
        hits = await self._cache.get(_CACHE_KIND, list(self._memories))
        return next((msgspec.msgpack.decode(hits[key], type=Status) for key in self._memories if key in hits), None)

    async def wait_for_status(self) -> Status | None:
        """Do as `find_status`, but give the other requests a moment. A process waits only once for each API."""
        *_, widest = self._memories.values()
        deadline = time.monotonic() + MAX_STATUS_WAIT
        while (status := await self.find_status()) is None:
            if not self._has_siblings or widest.has_waited or time.monotonic() >= deadline:
                widest.has_waited |= self._has_siblings
                return None
            await asyncio.sleep(STATUS_POLL_INTERVAL)
        return status
