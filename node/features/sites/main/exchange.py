"""The routes with which a site joins, reports, and fetches its assignments.

Only one process may act as a site: the registered instance. A process that names it among its predecessors was started
from the same disk, and replaces it at once. Any other process on the same computer has a restored data directory. It is
refused until the registered instance is offline. On another computer, only a data directory that was moved after the
site had stopped is accepted: the original of a copy may only be cut off, and have records that nobody else has. If two
nodes register one instance each, the records merge, and one is refused.

A perfect clone looks like a restore or a restart until both have run at the same time. From then on, the process that
is not registered counts as another computer. So the two never take turns, which would discard their buffers.
"""

import asyncio
import contextlib
import hmac
import time
from typing import TypeVar

import msgspec
from aiohttp import web
from msgspec.structs import replace

from collect_node._data.nesting import MAX_MESSAGE_DEPTH, check_json_depth
from collect_node.schema.sites import (
    ENROLL_PATH,
    SITE_PROTOCOL,
    SYNC_PATH,
    EnrollAnswer,
    EnrollRequest,
    SyncAnswer,
    SyncRequest,
)
from node.api.request import read_body
from node.api.route import post
from node.base.calls import RecordAuditEntry, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.execution.remote.session_calls import InviteSite
from node.features.sites.main.catalog import TaskCatalog
from node.features.sites.main.directory import (
    REFUSAL_DELAY,
    SiteDirectory,
    build_cloned_error,
    build_fenced_error,
    build_limit_error,
    build_revoked_error,
    require_caught_up,
)
from node.features.sites.main.records import MAX_SITES, SiteRecord
from node.features.sites.main.sealed_errors import unseal_errors
from node.features.sites.main.settings import MAX_URLS, URLS
from node.features.sites.main.sightings import MAX_NUMBER, Sighting, Sightings, sanitize_report
from node.features.sites.protocol.site_tokens import hash_credential
from node.features.sites.protocol.site_versions import require_supported_site
from node.service import ServiceHost

MAX_ENROLL_BYTES = 1024
MAX_DIGEST_LENGTH = 64
REPORT_COST = 0.05
REPORT_BURST = 2.0
"""A site may send 20 reports a second, and 40 at once."""
REPORT_BYTES_PER_SECOND = 512 << 10
"""Reports are decoded by the node's own process, so they get far less bandwidth than deliveries."""
START_COST = 5.0
START_BURST = 150.0
"""A site may register an instance every five seconds, and 30 at once. Each is written to the disks of all members."""
MAX_CLOCK_SKEW = 5.0
"""Seconds by which the clocks of two nodes may differ, without a restored site being taken for a clone."""
INVITATION_SECONDS = 15.0
"""For how long a site is told of a comparison's session. The comparison repeats its invitation while it waits."""
INVITED_INTERVAL = 0.25
"""Seconds between two reports of such a site. A comparison opens one session after the other."""

S = TypeVar("S", bound=msgspec.Struct)
log = get_logger(__name__)


def _decode_body(body: bytes, shape: type[S]) -> S:
    try:
        check_json_depth(body, MAX_MESSAGE_DEPTH)
        return msgspec.json.decode(body, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise build_refusal(400, "malformed", f"the body is malformed: {str(error)[:200]}") from None


def choose_urls(site: SiteRecord, host: ServiceHost, sightings: Sightings) -> list[str]:
    """Return the URLs that a site should dial. Each site gets the nodes in another order, which spreads the load."""
    if given := list(site.urls) or host.settings.get(URLS):
        return [url.rstrip("/") for url in given]
    return sorted(sightings.list_node_urls(), key=lambda url: hash_credential(site.name + url))[:MAX_URLS]


class SiteExchange:
    tag = "sites"

    def __init__(self, host: ServiceHost, directory: SiteDirectory, catalog: TaskCatalog, sightings: Sightings) -> None:
        self._host = host
        self._directory = directory
        self._catalog = catalog
        self._sightings = sightings
        self._records = directory.records
        self._started = read_boottime()
        self._late: dict[str, str] = {}
        """Site -> its previous instance, if that was refused once. The request may have been under way."""
        self._invitations: dict[str, tuple[InviteSite, float]] = {}
        """By session, each with the time at which it expires."""

    @handles
    async def _invite_site(self, call: InviteSite) -> None:
        self._invitations[call.session] = call, read_boottime() + INVITATION_SECONDS

    def _list_readings(self, site: str) -> dict[str, str]:
        now = read_boottime()
        self._invitations = {name: entry for name, entry in self._invitations.items() if entry[1] > now}
        return {call.session: call.task for call, _ in self._invitations.values() if call.site == site}

    @post(ENROLL_PATH, open=True, body=EnrollRequest, problems=(503,), destroys=False)
    async def enroll_site(self, request: web.Request) -> EnrollAnswer:
        """Exchange the one-time token of a site for its credential. Only sites use this operation."""
        try:
            body = _decode_body(await read_body(request.clone(client_max_size=MAX_ENROLL_BYTES)), EnrollRequest)
            site, verifier = self._check_token(body)
        except Refused:
            await asyncio.sleep(REFUSAL_DELAY)
            raise
        if not site.credential:
            await self._host.share_records(self._records, replace(site, credential=verifier, enrolled=time.time()))
            site, _ = self._check_token(body)  # another request may have used the token meanwhile
            await self._record_event(site, "enroll_site", request)
        return EnrollAnswer(
            name=site.name, mesh=self._host.mesh_id, urls=choose_urls(site, self._host, self._sightings)
        )

    def _check_token(self, body: EnrollRequest) -> tuple[SiteRecord, bytes]:
        """Return the site and the verifier of its credential. Raises Refused."""
        site = self._records.find_site(body.name)
        verifier = b""
        with contextlib.suppress(ValueError):
            verifier = bytes.fromhex(body.verifier)
        if len(verifier) != len(hash_credential("")):
            raise build_refusal(400, "malformed", "verifier must be 64 hexadecimal digits")

        remedy = "get a new one at the main mesh with `collect sites add NAME`"
        if site is None or not hmac.compare_digest(site.token, hash_credential(body.secret.lower())):
            require_caught_up(self._host)
            reason = "is not known here: it is for another mesh, or a newer token has replaced it"
        elif site.revoked:
            raise build_revoked_error(site)
        elif body.protocol < SITE_PROTOCOL:
            reason = "needs a newer version of collect-node"
            remedy = f"install {self._host.version} at the site, and start it with the token and an empty --data-dir"
        elif site.credential and site.credential != verifier:
            reason = "was already used, and works only once"
            remedy += f", or with `collect sites add {site.name} --replace` if this computer replaces that site"
        elif not site.credential and site.expires <= time.time():
            reason = "has expired"
        else:
            return site, verifier
        raise build_refusal(401, "site-token", f"the site's token {reason}; {remedy}")

    @post(SYNC_PATH, open=True, body=SyncRequest, problems=(409, 429, 503), destroys=False)
    async def sync_site(self, request: web.Request) -> SyncAnswer:
        """Take the report of a site, and return its assignments. It needs the site's credential, not a token."""
        site, instance = self._directory.identify_instance(request)
        # The cost is charged before the body is read. A body of unknown length counts as the largest allowed, and a
        # compressed one may be much larger than its length says.
        cost = max(REPORT_COST, (request.content_length or request.client_max_size) / REPORT_BYTES_PER_SECOND)
        if "Content-Encoding" in request.headers:
            cost = max(cost, REPORT_BURST / 4)
        if wait := self._directory.usage[site.name].reports.take(min(cost, REPORT_BURST), REPORT_BURST):
            await asyncio.sleep(REFUSAL_DELAY)
            raise build_limit_error(site, "reports too often", wait)

        body = _decode_body(await read_body(request), SyncRequest)
        require_supported_site(body.report.version, self._host.version)
        site, _ = self._directory.identify_instance(request)  # it may have been revoked while the body was read
        if instance != site.instance:
            site = await self._register_instance(site, instance, body, request)

        now = time.time()
        assigned = {task.id: task for task in self._catalog.list_tasks(site)}
        seen = Sighting(name=site.name, invitation=site.invitation, seen_at=now, address=request.remote or "")
        seen = replace(seen, instance=instance)

        # A report is kept only with its assigned tasks, so a node that may lack one of them ignores it.
        if self._catalog.is_complete(site.tenant) or all(task.task in assigned for task in body.report.tasks):
            for task in body.report.tasks:
                unseal_errors(task, self._host, is_mirror=task.task in assigned and assigned[task.task].is_mirror)
            seen = replace(seen, reported_at=now, report=sanitize_report(body.report, assigned))
        self._sightings.add(seen)

        assignments, digest = self._catalog.choose_assignments(site, body.digest[:MAX_DIGEST_LENGTH])
        readings = self._list_readings(site.name)
        return SyncAnswer(
            assignments=assignments,
            digest=digest,
            urls=choose_urls(site, self._host, self._sightings),
            interval=INVITED_INTERVAL if readings else self._directory.interval,
            readings=readings,
            ended=self._catalog.find_ended_tasks(site, body.tasks[:MAX_SITES]),
            at=now,
        )

    async def _register_instance(
        self, site: SiteRecord, instance: str, body: SyncRequest, request: web.Request
    ) -> SiteRecord:
        """Make the instance the registered one, and return the new record. Raises Refused."""
        # `previous` lists the instances that were started from this disk. `is_restored`: its files are only copies.
        is_stranger = bool(site.instance) and (body.is_restored or site.instance not in body.previous)
        if refusal := await self._find_refusal(site, body, is_stranger=is_stranger):
            self._record_refusal(site, instance, body, request)
            raise refusal
        if wait := self._directory.usage[site.name].starts.take(START_COST, START_BURST):
            raise build_limit_error(site, "restarts too often", wait)

        taken_over = int(time.time()) if is_stranger else site.taken_over
        changed = replace(
            site, starts=site.starts + 1, instance=instance, predecessor=site.instance, taken_over=taken_over,
            computer=body.computer,
        )  # fmt: skip
        # Another request may have changed or revoked the site during the awaits, before or after this write.
        if self._records.find_site(site.name) == site:
            await self._host.share_records(self._records, changed)
        current = self._records.find_site(site.name)
        if current is None or current.revoked or (current.credential, current.instance) != (site.credential, instance):
            raise build_refusal(503, "changed", f"the site {site.name} has just changed; try again", retry_after=1.0)

        if is_stranger:
            ended_refusal = Sighting(name=site.name, invitation=site.invitation, refused_at=time.time())
            self._sightings.add(ended_refusal)
            await self._record_event(site, "take_over_site", request)
        return current

    async def _find_refusal(self, site: SiteRecord, body: SyncRequest, *, is_stranger: bool) -> Refused | None:
        """Return why a new instance must not replace the registered one, or None if it may.

        `is_stranger`: the process was not started from the disk of the registered instance.
        """
        if site.instance and body.computer != site.computer and (is_stranger or body.is_copy):
            return build_cloned_error(site)
        if not is_stranger:
            return None

        is_online = await self._is_online(site)
        seen = self._sightings.get(site.name, site.invitation)
        has_run_concurrently = 0 <= time.time() - seen.seen_at < body.uptime - MAX_CLOCK_SKEW
        if seen.instance == site.instance and has_run_concurrently:
            return build_cloned_error(site)
        return build_fenced_error(site) if is_online else None

    async def _is_online(self, site: SiteRecord) -> bool:
        """Check whether any node has recently heard of the site. A node that has just started cannot deny that."""

        def was_seen() -> bool:
            return time.time() - self._sightings.get(site.name, site.invitation).seen_at < limit

        limit = self._directory.offline_after
        if was_seen() or read_boottime() - self._started < limit:
            return True
        await self._sightings.refresh()
        return was_seen()

    def _record_refusal(self, site: SiteRecord, instance: str, body: SyncRequest, request: web.Request) -> None:
        if instance == site.predecessor and self._late.get(site.name) != instance:
            self._late[site.name] = instance
            return
        refusal = Sighting(
            name=site.name,
            invitation=site.invitation,
            refused_at=time.time(),
            refused_address=request.remote or "",
            refused_instance=instance,
            refused_records=min(max(0, sum(task.backlog.records for task in body.report.tasks)), MAX_NUMBER),
        )
        self._sightings.add(refusal)

    async def _record_event(self, site: SiteRecord, operation: str, request: web.Request) -> None:
        log.info(operation.replace("_", " "), site=site.name, address=request.remote)
        with contextlib.suppress(Refused):
            await self._host.rpc.call_local(RecordAuditEntry(f"site {site.name}", operation, f"/v1/sites/{site.name}"))
