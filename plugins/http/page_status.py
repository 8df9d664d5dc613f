"""Tells a page without rows from an error that an API reports with HTTP status 200, in a field such as `code`.

APIs have their own codes for success, and write their messages in any language. So the code of a page without rows is
compared with the *usual* one, which is that of the pages with rows. For a later page, that is the code of the page
before, which its position keeps. A first page has none before it, so `UsualStatus` remembers the code of other first
pages: in other parents, windows, slices, lines and tasks of a batch, and in earlier runs.
"""

import asyncio
import json
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
from cachetools import FIFOCache

from collect_node._plugin.remedies import SetOption
from collect_node.plugin import PluginContext
from plugins.http.selector import format_keys, join_path
from plugins.shared.records.status_envelopes import Code, Keys, read_codes, read_message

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
_END_WORDS = re.compile(r"\b(zero|no).?(more|result|data|record|row|item|content)|out.of.range", re.IGNORECASE)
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
        if not _END_WORDS.search(words):
            return StatusChange(keys, value, is_error=bool(_ERROR_WORDS.search(words)))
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


def announces_success(message: str) -> bool:
    """Check for the message of a success. It only spares a warning while the usual code is unknown."""
    return _SUCCESS_MESSAGE.fullmatch(message) is not None


@dataclass(slots=True)
class _Memory:
    """What a process knows about the codes of one API. `status`: None until a page with rows has been read."""

    status: Status | None = None
    stored_at: float | None = None
    has_waited: bool = False


class UsualStatus:
    """Remembers the code of the pages of one endpoint that have rows.

    Args:
        context: The plugin context of the source. Without a `job_name`, the code is remembered only by this object.
        endpoint: Tells the endpoint from the others of that job.
        has_siblings: Whether other requests for first pages may be under way, here or in other shards.

    """

    def __init__(self, context: PluginContext, endpoint: str, *, has_siblings: bool) -> None:
        self._cache = context.cache
        self._key = f"{context.internal.job_name} {endpoint}" if context.internal.job_name else ""
        self._has_siblings = has_siblings
        self._memory = _Memory()

        if self._key and context.internal.has_siblings and context.shared is not None:
            if UsualStatus not in context.shared:
                context.shared[UsualStatus] = FIFOCache(MAX_REMEMBERED_APIS)
            self._memory = context.shared[UsualStatus].setdefault(self._key, self._memory)

    async def record_page(self, document: Any) -> None:
        """Remember the code of a response that has rows."""
        memory = self._memory
        status = read_status(document)
        now = time.monotonic()
        is_due = memory.stored_at is None or now > memory.stored_at + STORE_INTERVAL
        memory.status = status

        # Most APIs have no code, and these never need the cache.
        if status and self._key and is_due:
            memory.stored_at = now
            await self._cache.put(_CACHE_KIND, {self._key: msgspec.msgpack.encode(status)}, ttl=STATUS_TTL)

    async def find_status(self) -> Status | None:
        """Return the usual status, or None if no page with rows is known."""
        if self._memory.status is not None or not self._key:
            return self._memory.status
        hits = await self._cache.get(_CACHE_KIND, [self._key])
        return msgspec.msgpack.decode(hits[self._key], type=Status) if hits else self._memory.status

    async def wait_for_status(self) -> Status | None:
        """Do as `find_status`, but give the other requests a moment. A process waits only once for each API."""
        deadline = time.monotonic() + MAX_STATUS_WAIT
        while (status := await self.find_status()) is None:
            if not self._has_siblings or self._memory.has_waited or time.monotonic() >= deadline:
                self._memory.has_waited = True
                return None
            await asyncio.sleep(STATUS_POLL_INTERVAL)
        return status
