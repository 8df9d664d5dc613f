"""Keeps the last report of each site, and the address at which sites reach each node.

A node holds the reports that it receives in memory, and saves them now and then. Before it answers a user, it fetches
what other nodes have received since it last asked. It also does so regularly, so that reports outlast a lost node.
"""

import asyncio
import contextlib
import itertools
import secrets
import time
from collections.abc import Awaitable, Callable, Collection
from operator import attrgetter
from typing import NamedTuple, TypeVar

import msgspec

from collect_node.schema.sites import SiteReport
from gossip.identity import NodeId
from gossip.member import MemberState
from node.base.calls import Call, handles
from node.base.logs import get_logger
from node.base.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from state.storage.durable import replace_file

FILE = "site-reports"
FETCH_TIMEOUT = 1.5
"""Seconds that a node has to answer."""
PAGE_BYTES = 1 << 20
MAX_TEXT = 1000
MAX_WORD = 64
MAX_WARNINGS = 5
MAX_SECRETS = 64
MAX_NUMBER = 1 << 50
_TEXT_FIELDS = frozenset({"error", "log_risk", "notice", "warnings"})

S = TypeVar("S", bound=msgspec.Struct)
log = get_logger(__name__)


class Sighting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What was last heard of a site, since it got the token with the number `invitation`. Times are Unix seconds.

    `seen_at`, `address`, `instance`: its last request. `reported_at`: when `report` has arrived.
    `refused_at`, `refused_address`, `refused_instance`: the last request of a clone. `refused_records`: its backlog.
    """

    name: str
    invitation: int
    seen_at: float = 0
    address: str = ""
    instance: str = ""
    reported_at: float = 0
    report: SiteReport = msgspec.field(default_factory=SiteReport)
    refused_at: float = 0
    refused_address: str = ""
    refused_instance: str = ""
    refused_records: int = 0

    def merge(self, other: "Sighting") -> "Sighting":
        if self.invitation != other.invitation:
            return max(self, other, key=lambda copy: copy.invitation)
        seen, reported, refused = (
            max(self, other, key=attrgetter(field)) for field in ("seen_at", "reported_at", "refused_at")
        )
        return msgspec.structs.replace(
            refused,
            seen_at=seen.seen_at,
            address=seen.address,
            instance=seen.instance,
            reported_at=reported.reported_at,
            report=reported.report,
        )


def sanitize_report(report: SiteReport, assigned: Collection[str]) -> SiteReport:
    """Return a report that is safe to keep and to show: only assigned tasks, short printable text, bounded numbers."""
    tasks = {task.task: task for task in report.tasks if task.task in assigned}
    report.tasks = []
    return msgspec.structs.replace(_sanitize_fields(report), tasks=[_sanitize_fields(task) for task in tasks.values()])


def _sanitize_fields(struct: S) -> S:
    """Bound the texts, numbers and collections of a struct in place, because a site may send anything."""
    for name in struct.__struct_fields__:
        match value := getattr(struct, name):
            case str() if value:
                setattr(struct, name, _sanitize_text(value, MAX_TEXT if name in _TEXT_FIELDS else MAX_WORD))
            case int() | float() if not 0 <= value <= MAX_NUMBER:
                setattr(struct, name, MAX_NUMBER if value > 0 else 0)
            case list() if value:
                setattr(struct, name, [_sanitize_text(text, MAX_TEXT) for text in value[:MAX_WARNINGS]])
            case dict() if name == "mask_keys":
                items = itertools.islice(value.items(), MAX_SECRETS)
                setattr(struct, name, {secret[:MAX_TEXT]: check_value[:MAX_WORD] for secret, check_value in items})
            case msgspec.Struct():
                _sanitize_fields(value)
    return struct


def _sanitize_text(text: str, limit: int) -> str:
    if len(text) > limit:
        text = text[: limit - 1] + "…"
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else " " for char in text)


class SightingPage(msgspec.Struct):
    """One page of the reports that a node has from sites.

    `url`: where sites reach the node, or "". `process`, `last`: for the next call. `more`: call again at once.
    """

    url: str
    process: str
    last: int
    sightings: list[Sighting]
    more: bool


class ReadSightings(Call[SightingPage], name="site-reports"):
    """Any node -> all nodes: open the port for sites, and list the sightings that have changed after this number.

    `own`: leave out those that came from other nodes. Both count only if `process` is that of the last answer.
    """

    process: str = ""
    after: int = 0
    own: bool = False


class _Entry(NamedTuple):
    number: int
    is_own: bool
    sighting: Sighting


class _Saved(msgspec.Struct):
    sightings: list[Sighting]
    urls: dict[NodeId, str]


class Sightings:
    """The last report of each site. `open_port`: opens this node's port for sites, and returns its URL or ""."""

    def __init__(self, host: ServiceHost, open_port: Callable[[], Awaitable[str]]) -> None:
        self._host = host
        self._open_port = open_port
        self._path = host.data / FILE
        self._entries: dict[str, _Entry] = {}
        """In the order of their numbers."""
        self._process = secrets.token_hex(8)
        self._number = 0
        self._urls: dict[NodeId, str] = {}
        self._cursors: dict[NodeId, ReadSightings] = {}
        with contextlib.suppress(OSError, msgspec.DecodeError):  # sites and other nodes tell it again
            saved = msgspec.msgpack.decode(self._path.read_bytes(), type=_Saved)
            self._urls = saved.urls
            for sighting in saved.sightings:
                self.add(sighting, is_own=False)
        self._saved = (self._number, dict(self._urls))

    def get(self, name: str, invitation: int) -> Sighting:
        entry = self._entries.get(name)
        is_current = entry is not None and entry.sighting.invitation == invitation
        return entry.sighting if entry and is_current else Sighting(name=name, invitation=invitation)

    def add(self, sighting: Sighting, *, is_own: bool = True) -> None:
        if (known := self._entries.get(sighting.name)) is not None:
            # A time in the future is from a clock that was ahead. It must not hide what happens now.
            is_ahead = is_own and known.sighting.seen_at > time.time()
            if not is_ahead:
                sighting = known.sighting.merge(sighting)
            if sighting == known.sighting:
                return
            is_own = is_own or known.is_own
            del self._entries[sighting.name]
        self._number += 1
        self._entries[sighting.name] = _Entry(self._number, is_own, sighting)

    def list_node_urls(self) -> list[str]:
        """List the URLs of all members that have not left."""
        members = self._host.core.ownership.members
        present = (
            url
            for node, url in self._urls.items()
            if node not in members or members[node].state is not MemberState.LEFT
        )
        return [url for url in dict.fromkeys(present) if url]

    @handles
    async def _read_sightings(self, call: ReadSightings) -> SightingPage:
        page = SightingPage(await self._open_port(), self._process, self._number, [], more=False)
        if call.process != self._process:  # the caller's numbers are from before a restart
            call = ReadSightings()
        size = 0
        for number, is_own, sighting in self._entries.values():
            if number > call.after and (is_own or not call.own):
                page.sightings.append(sighting)
                size += len(msgspec.msgpack.encode(sighting))
                if size > PAGE_BYTES:
                    page.last = number
                    page.more = True
                    break
        return page

    async def refresh(self) -> None:
        """Fetch what the other live nodes know. A node that does not answer is left out."""
        core = self._host.core
        self._urls[core.me] = await self._open_port()
        for node in list(self._urls):
            if node != core.me and ((entry := self._host.roster.get_entry(node)) is None or entry.revoked):
                del self._urls[node]
        await asyncio.gather(*map(self._fetch_from_node, core.ownership.get_live_nodes() - {core.me}))

    async def _fetch_from_node(self, node: NodeId) -> None:
        with contextlib.suppress(NoAnswer, Refused):
            while True:
                call = self._cursors.get(node, ReadSightings())
                page = await self._host.rpc.call_node(node, call, timeout=FETCH_TIMEOUT)
                for sighting in page.sightings:
                    self.add(sighting, is_own=False)
                has_all = not page.more or (call.own and call.process == page.process)
                self._urls[node] = page.url
                self._cursors[node] = ReadSightings(page.process, page.last, has_all)
                if not page.more:
                    return

    async def save(self) -> None:
        """Write the sightings to disk, if they have changed."""
        if (state := (self._number, dict(self._urls))) == self._saved:
            return
        data = msgspec.msgpack.encode(_Saved([entry.sighting for entry in self._entries.values()], self._urls))
        try:
            await asyncio.to_thread(replace_file, self._path, data)
            self._saved = state
        except OSError as error:
            log.warning("the reports of sites were not saved", error=str(error))
