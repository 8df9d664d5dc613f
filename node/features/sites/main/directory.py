"""Decides which site has sent a request, whether it is within its limits, and which tasks it may write to."""

import asyncio
import dataclasses
import hmac
import re
import time
from collections import defaultdict

from aiohttp import web

from collect_node.schema.sites import ENROLL_PATH, INSTANCE_HEADER, SITE_PATH
from node.base.clock import read_boottime
from node.base.problems import Refused, build_refusal
from node.features.sites.main.catalog import SiteTaskEntry, TaskCatalog
from node.features.sites.main.records import SiteRecord, SiteRecords
from node.features.sites.main.settings import BYTE_RATE, INTERVAL, MAX_BODY, OFFLINE_AFTER, REQUEST_RATE
from node.features.sites.main.sightings import Sighting, Sightings
from node.features.sites.protocol.site_tokens import CREDENTIAL_PREFIX, hash_credential
from node.service import ServiceHost

REFUSAL_DELAY = 0.25
"""Seconds before a refusal is sent. A client that floods then waits, and leaves the node's time to others."""
BURST_SECONDS = 2.0
"""A site may use the allowance of this many seconds at once."""
MAX_BYTE_WAIT = 5.0
"""Seconds that a request may wait for bandwidth."""
MAX_OPEN_REQUESTS = 16
"""Requests of one site that a node handles at once. Their bodies must not use up `MAX_BUFFERED_BYTES`."""
SITES_PER_SECOND = 25
"""The reports that a mesh aims to receive in a second, as long as the interval stays below `MAX_INTERVAL`."""
MAX_INTERVAL = 60.0
MISSED_REPORTS = 3
_INSTANCE = re.compile(r"[A-Za-z0-9]{8,64}")
_SITE = web.RequestKey("site", SiteRecord)


@dataclasses.dataclass(slots=True)
class TokenBucket:
    """Limits the rate of requests. `full_at`: when the whole burst is allowed again."""

    full_at: float = 0.0

    def take(self, cost: float, burst: float) -> float:
        """Use `cost` seconds of the allowance. Returns 0, or else uses nothing and returns the seconds to wait."""
        now = read_boottime()
        if (wait := self.full_at - now - burst) > 0:
            return wait
        self.full_at = max(self.full_at, now) + cost
        return 0.0


@dataclasses.dataclass(slots=True)
class SiteUsage:
    """What one site has recently asked of this node."""

    requests: TokenBucket = dataclasses.field(default_factory=TokenBucket)
    bytes: TokenBucket = dataclasses.field(default_factory=TokenBucket)
    reports: TokenBucket = dataclasses.field(default_factory=TokenBucket)
    starts: TokenBucket = dataclasses.field(default_factory=TokenBucket)
    open_requests: int = 0


def build_limit_error(site: SiteRecord, what: str, wait: float) -> Refused:
    return build_refusal(429, "site-limit", f"the site {site.name} {what}; it continues later", retry_after=wait)


def require_caught_up(host: ServiceHost) -> None:
    """Raise Refused 503 if this node has just started: a site that it does not know may still exist."""
    if not host.health.is_authoritative:
        raise build_refusal(503, "comparing", "this node is comparing its state with its peers", retry_after=1.0)


def build_revoked_error(site: SiteRecord) -> Refused:
    return build_refusal(
        401,
        "site-revoked",
        f"the site {site.name} was revoked; "
        f"to admit it again, run `collect sites add {site.name}` at the main mesh, and use the new token",
    )


def build_fenced_error(site: SiteRecord) -> Refused:
    return build_refusal(
        409,
        "site-fenced",
        f"another computer is connected as the site {site.name}: one of the two is a clone, or was restored from a "
        "disk image. On the same computer, this one takes over when the other is offline. To replace another computer, "
        f"start this one with a token from `collect sites add {site.name} --replace`. If both should run, give one of "
        "them its own name with `collect sites add`",
    )


def build_cloned_error(site: SiteRecord) -> Refused:
    return build_refusal(
        409,
        "site-cloned",
        f"another computer is connected as the site {site.name}, or may only be cut off: one of the two is a clone. "
        f"To replace the other computer, start this one with a token from `collect sites add {site.name} --replace`. "
        "If both should run, give one of them its own name with `collect sites add`",
    )


class SiteDirectory:
    def __init__(self, host: ServiceHost, catalog: TaskCatalog, sightings: Sightings) -> None:
        self._host = host
        self._settings = host.settings
        self._catalog = catalog
        self._sightings = sightings
        self.records = host.get_shared_records(SiteRecords)
        self.usage = defaultdict[str, SiteUsage](SiteUsage)
        self._active: tuple[object, int] = (None, 0)

    @property
    def interval(self) -> float:
        """The seconds between two reports of a site."""
        if (records := self.records.by_key) is not self._active[0]:
            self._active = records, sum(site.is_active for site in records.values())
        return max(self._settings.get(INTERVAL), min(MAX_INTERVAL, self._active[1] / SITES_PER_SECOND))

    @property
    def offline_after(self) -> float:
        """The seconds without a request after which a site is offline."""
        return max(self._settings.get(OFFLINE_AFTER), MISSED_REPORTS * self.interval)

    async def admit_request(self, request: web.Request) -> None:
        """Refuse a request to a route for sites, before its body is read, unless a site may send it now."""
        if not request.path.startswith(SITE_PATH) or request.path == ENROLL_PATH:
            return
        try:
            site = self._identify_site(request)
            self._check_limits(site, request)
        except Refused:
            await asyncio.sleep(REFUSAL_DELAY)
            raise
        request[_SITE] = site
        self.usage[site.name].open_requests += 1

    def finish_request(self, request: web.Request, _response: web.StreamResponse) -> None:
        if (site := request.get(_SITE)) is not None:
            self.usage[site.name].open_requests -= 1

    def _identify_site(self, request: web.Request) -> SiteRecord:
        credential = request.headers.get("Authorization", "").removeprefix("Bearer ")
        site = self.records.find_site(credential.removeprefix(CREDENTIAL_PREFIX).partition(".")[0])
        if site is None or not hmac.compare_digest(site.credential, hash_credential(credential)):
            require_caught_up(self._host)
            raise build_refusal(
                401,
                "site-unknown",
                "the main mesh does not know this credential: the site was replaced, or belongs to another mesh; "
                "get a new token with `collect sites add NAME`",
            )
        if site.revoked or site.tenant_epoch < self._host.settings.get_tenant_epoch(site.tenant):
            raise build_revoked_error(site)
        return site

    def _check_limits(self, site: SiteRecord, request: web.Request) -> None:
        usage = self.usage[site.name]
        max_body = self._settings.get(MAX_BODY)
        if wait := usage.requests.take(1 / self._settings.get(REQUEST_RATE), BURST_SECONDS):
            raise build_limit_error(site, f"sends more requests than the setting {REQUEST_RATE.key} allows", wait)
        if usage.open_requests >= MAX_OPEN_REQUESTS:
            raise build_limit_error(site, f"has {MAX_OPEN_REQUESTS} requests in progress", 1.0)
        self._check_size(request.content_length or 0, max_body)

    @staticmethod
    def _check_size(size: int, limit: int) -> None:
        if size > limit:
            raise build_refusal(
                413, "too-large", f"the request has {size} bytes; the setting {MAX_BODY.key} is {limit}"
            )

    def identify_instance(self, request: web.Request) -> tuple[SiteRecord, str]:
        """Return the site of an admitted request, and the instance that has sent it. Raises Refused 400 or 401.

        Call it again after reading the body: a site could hold a request open until it has been revoked.
        """
        if not _INSTANCE.fullmatch(instance := request.headers.get(INSTANCE_HEADER, "")):
            raise build_refusal(400, "parameter", f"{INSTANCE_HEADER} must be 8 to 64 letters or digits")
        return self._identify_site(request), instance

    def authenticate_site(self, request: web.Request) -> SiteRecord:
        """Return the site of an admitted request. Raises Refused 409 unless its registered instance has sent it."""
        site, instance = self.identify_instance(request)
        if instance != site.instance:
            raise build_fenced_error(site)
        seen = Sighting(name=site.name, invitation=site.invitation, seen_at=time.time(), address=request.remote or "")
        self._sightings.add(seen)
        return site

    async def find_assigned_task(self, site: SiteRecord, task_id: str) -> SiteTaskEntry:
        """Return the current state of a task. Raises Refused: 404 unless it is assigned to the site, or 503."""
        return await self._catalog.find_task(site, task_id)

    async def limit_bytes(self, site: SiteRecord, size: int) -> None:
        """Wait until the site may send `size` more bytes. Raises Refused: 429 if that takes too long, or 413."""
        self._check_size(size, self._settings.get(MAX_BODY))
        bucket = self.usage[site.name].bytes
        delay = bucket.full_at - read_boottime() - BURST_SECONDS
        if wait := bucket.take(size / self._settings.get(BYTE_RATE), BURST_SECONDS + MAX_BYTE_WAIT):
            await asyncio.sleep(REFUSAL_DELAY)
            raise build_limit_error(site, f"sends more bytes than the setting {BYTE_RATE.key} allows", wait)
        if delay > 0:
            await asyncio.sleep(delay)
