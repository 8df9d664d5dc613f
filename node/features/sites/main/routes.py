"""The routes with which users add, read, relabel and revoke sites."""

import secrets
import time
from typing import Annotated, Any
from urllib.parse import urlsplit

from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from collect_node._plugin.hosts import is_loopback
from collect_node.schema.losses import Loss
from collect_node.schema.sites import SITE_PROTOCOL, Site, SiteInvitation
from collect_node.schema.spec import Name
from collect_node.site_status import list_backlog_losses
from node.api.context import Caller, record_change
from node.api.request import Confirmed, TenantFilter
from node.api.response import Reply
from node.api.route import delete, get, patch, post
from node.api.signature import Param
from node.base.calls import CreatedToken, handles
from node.base.problems import build_not_found, build_parameter_error, build_refusal, require_confirmation
from node.base.site_calls import CheckSiteRunsTask
from node.core.task_view import format_timestamp
from node.features.sites.main.catalog import TaskCatalog
from node.features.sites.main.exchange import choose_urls
from node.features.sites.main.records import (
    DELETED_SUFFIX,
    MAX_SITES,
    Authorities,
    SiteRecord,
    SiteRecords,
    derive_authority,
)
from node.features.sites.main.settings import Urls, check_urls
from node.features.sites.main.sightings import Sightings
from node.features.sites.main.views import SiteViews
from node.features.sites.protocol.site_tokens import SECRET_LENGTH, SiteToken, hash_credential
from node.service import ServiceHost
from node.spec.model import RequestBody
from node.spec.problems import SpecProblems, suggest_closest_word
from node.spec.site_rules import check_labels

DEFAULT_LIFE = 7 * 86_400
MAX_LIFE = 366 * 86_400
"""Seconds for which a token is valid."""
MAX_SITES_PER_TENANT = 2000
"""Keeps the admin of one tenant from using up the sites of the mesh."""
MAX_TOKEN_URLS = 5
"""A site learns the other URLs when it enrolls."""
_ADMIN: dict[str, Any] = {"role": "admin", "scope": "tenant"}

Life = Annotated[
    float, Meta(description='Seconds, or text such as "30d".', extra_json_schema={"minimum": 1, "maximum": MAX_LIFE})
]
_Labels = Annotated[str, Param(shape=Annotated[str, Meta(pattern="^[^=,]+=[^=,]+(,[^=,]+=[^=,]+)*$")])]


class SiteBody(RequestBody):
    """A request to add a site.

    `labels`: they select its tasks. `tenant`: whose tasks it runs. `expires`: the lifetime of the token; by default
    7 days. `urls`: the HTTPS addresses that it dials, if they are not those of the nodes. `replace`: issue a token
    although the site has joined, for a new computer; the old one is refused from then on.

    A site that is added again keeps its labels, tenant and URLs, unless you give others.
    """

    name: Name
    labels: dict[str, str] | None = None
    tenant: Name | None = None
    expires: Life | None = None
    urls: Urls = []
    replace: bool = False


class LabelsBody(RequestBody):
    """A request to change the labels of a site.

    `labels`: the labels to set; null removes one. Other labels stay.
    """

    labels: dict[str, str | None]


class SiteRoutes:
    tag = "sites"

    def __init__(self, host: ServiceHost, views: SiteViews, catalog: TaskCatalog, sightings: Sightings) -> None:
        self._host = host
        self._views = views
        self._catalog = catalog
        self._sightings = sightings
        self._records = host.get_shared_records(SiteRecords)
        self._authorities = host.get_shared_records(Authorities)

    @get("/v1/sites", role="viewer", scope="tenant", problems=(404, 503))
    async def list_sites(
        self, request: web.Request, tenant: TenantFilter, *, task: str | None = None, label: _Labels = ""
    ) -> list[Site]:
        """List the sites by name, each with the state of its tasks.

        Args:
            task: List only the sites that run this task, given by name or id, and only that task for each.
            label: List only the sites that have all these labels: KEY=VALUE, separated by commas.

        """
        pairs = [pair for text in request.query.getall("label", [label]) for pair in text.split(",") if pair]
        if wrong := [pair for pair in pairs if "=" not in pair]:
            raise build_parameter_error("label", "must be KEY=VALUE", value=wrong[0][:64])

        if self._records.by_key or task is None:
            await self._views.refresh()
        else:  # without sites, the views fetch nothing, but the task must be found
            await self._catalog.catch_up()
        ids = None if task is None else self._find_task_ids(task, tenant)
        sites = self._views.describe_sites(tenant, ids)
        return [site for site in sites if {f"{key}={value}" for key, value in site.labels.items()}.issuperset(pairs)]

    def _find_task_ids(self, ref: str, tenant: str | None) -> set[str]:
        """Find a task with `sites`, or the tasks of its `sinks`. Raises Refused 404."""
        tasks = [task for task in self._catalog.tasks.values() if tenant in (None, task.spec.tenant)]
        named = [task for task in tasks if ref in (task.name, task.name.partition(".")[0])]
        in_tenant = [task for task in named if task.spec.tenant == (tenant or "default")]
        matches = in_tenant or named
        if not matches and "-" in ref:  # the beginning of an id
            matches = [task for task in tasks if task.id.startswith(ref)]
        if not matches:
            raise build_not_found(f"there is no task {ref[:64]!r} with `sites` in its task file")
        return {task.id for task in matches}

    @get("/v1/sites/{name}", role="viewer", scope="tenant", problems=(404, 503))
    async def read_site(self, name: str, caller: Caller) -> Site:
        """Get a site, with the state of its tasks."""
        self._find_record(name, caller)
        await self._views.refresh()
        return self._views.describe_site(self._find_record(name, caller))

    def _find_record(self, name: str, caller: Caller) -> SiteRecord:
        site = self._records.find_site(name)
        if site is None or caller.tenant not in (None, site.tenant):
            names = (other.name for other in self._records.by_key.values() if caller.tenant in (None, other.tenant))
            remedy = suggest_closest_word(name, names, "`collect sites list` names them")
            raise build_not_found(f"there is no site {name[:64]!r}; {remedy}")
        return site

    @handles
    async def _check_site_runs_task(self, call: CheckSiteRunsTask) -> None:
        await self._catalog.catch_up()
        if (task := self._catalog.tasks.get(call.task)) is None:
            raise build_not_found("the task has no `sites` in its task file; leave out the site")
        site = self._find_record(call.site, Caller("", "", task.spec.tenant))
        if site.revoked or not task.is_assigned_to(site):
            reason = "it is revoked" if site.revoked else "its labels do not match"
            raise build_not_found(f"the site {site.name} does not run the task {task.name}: {reason}")

    @post("/v1/sites", status=201, problems=(409, 503), destroys=True, **_ADMIN)
    async def add_site(
        self, body: SiteBody, caller: Caller, request: web.Request, *, confirmed: Confirmed = False
    ) -> Reply[SiteInvitation]:
        """Add a site, or give it a new token. The answer is the only place where the token is ever shown."""
        _check_site_body(body, caller)
        self._check_addition(body, caller)
        if (authority := self._authorities.get(b"")) is None:
            authority = derive_authority(self._host.ring.current, time.time())
            await self._host.share_records(self._authorities, authority)
        await self._sightings.refresh()

        before = self._check_addition(body, caller)  # again, because the records may have changed meanwhile
        secret = secrets.token_bytes(SECRET_LENGTH)
        site = _build_record(body, caller, before, secret)
        require_confirmation([*self._list_replacement_losses(before), *self._list_leaks(before)], confirmed=confirmed)
        site = replace(site, tenant_epoch=self._host.settings.get_tenant_epoch(site.tenant))
        if not (urls := choose_urls(site, self._host, self._sightings)[:MAX_TOKEN_URLS]):
            raise build_refusal(409, "no-port", "no node can listen for sites; `collect cluster` shows why")

        await self._host.share_records(self._records, site)
        if (self._records.find_site(site.name) or site).token != site.token:
            raise build_refusal(409, "name-taken", f"another request has just added the site {site.name}")
        token = CreatedToken("site", f"{site.name} {site.token.hex()[:12]}", site.name, site.tenant)
        await self._host.record_new_token(caller, token)
        record_change(request, before and _select_audited_fields(before), _select_audited_fields(site))

        public_key = authority.private_key.public_key().public_bytes_raw()
        invitation = SiteInvitation(
            site=self._views.describe_site(site),
            token=SiteToken(
                name=site.name, secret=secret, authority=public_key, urls=tuple(urls), protocol=SITE_PROTOCOL
            ).to_text(),
            expires_at=format_timestamp(site.expires * 1000),
            urls=urls,
        )
        invitation.command = f"collect-node --upstream {invitation.token}"

        if not site.urls and all(is_loopback(urlsplit(url).hostname or "") for url in urls):
            invitation.warnings.append("only a site on this host can reach this address; for others, set sites.bind")
        if body.replace and before is None:
            invitation.warnings.append(f"there was no site {site.name} to replace, so this is a new one")
        if before is not None:
            invitation.warnings += self._list_mask_key_warnings(before)
        return Reply(invitation, {"Location": f"/v1/sites/{site.name}"})

    def _list_mask_key_warnings(self, before: SiteRecord) -> list[str]:
        """Warn of each mask key that the new computer of a site cannot check.

        A webhook or a queue cannot tell it that it has records from the old one.
        """
        warnings = []
        for report in self._sightings.get(before.name, before.invitation).report.tasks:
            if task := self._catalog.tasks.get(report.task):
                warnings += [
                    f"with an empty data directory, the site cannot check that the mask_key {secret} of {task.name} is "
                    "unchanged; give it the same value as before, or equal values get different hashes"
                    for secret in task.mask_secrets
                    if secret in report.backlog.mask_keys
                ]
        return warnings

    def _list_replacement_losses(self, before: SiteRecord | None) -> list[Loss]:
        """Describe the backlog that a site's old computer has reported. That it is silent is why it is replaced."""
        if before is None or not before.is_active:
            return []
        rows = self._views.describe_site(before).backlog_records
        effect = f"the old computer of the site {before.name} would be refused, and could not deliver its backlog"
        return [Loss(effect=effect, rows=rows)] if rows else []

    def _list_leaks(self, before: SiteRecord | None) -> list[Loss]:
        """Describe what a site holds back. Only its data directory has the names, so a new one would copy them."""
        if before is None:
            return []
        reports = self._sightings.get(before.name, before.invitation).report.tasks
        return [
            Loss(
                effect=f"with an empty data directory, the site {before.name} would copy the new tables and columns "
                f"that {task.name} holds back ({report.held_back:,}), although they may have values that it hides",
                rows=0,
                alternative="first mask, drop or skip them in the task",
            )
            for report in reports
            if report.held_back and (task := self._catalog.tasks.get(report.task))
        ]

    def _check_addition(self, body: SiteBody, caller: Caller) -> SiteRecord | None:
        """Return the site that has this name now. Raises Refused if it cannot be added."""
        if (site := self._records.find_site(body.name)) is None:
            # Revoked sites keep their records, and so count too.
            count = sum(caller.tenant in (None, other.tenant) for other in self._records.by_key.values())
            if len(self._records.by_key) >= MAX_SITES or (caller.tenant and count >= MAX_SITES_PER_TENANT):
                raise build_refusal(409, "too-many-sites", "there are too many sites: reuse the name of a revoked one")
            return None

        if caller.tenant not in (None, site.tenant):
            raise build_refusal(409, "name-taken", f"the name {site.name!r} is taken: choose another")
        if site.tenant.endswith(DELETED_SUFFIX) and body.tenant is None:
            raise build_refusal(
                409,
                "name-taken",
                f"the tenant of the site {site.name} was deleted; name its new tenant, as in --tenant default",
            )
        if site.is_active and not body.replace:
            raise build_refusal(
                409,
                "name-taken",
                f"the site {site.name} has joined already; "
                f"to move it to a new computer, use `collect sites add {site.name} --replace`",
            )
        return site

    @patch("/v1/sites/{name}", problems=(404, 503), destroys=True, **_ADMIN)
    async def relabel_site(
        self, name: str, body: LabelsBody, caller: Caller, request: web.Request, *, confirmed: Confirmed = False
    ) -> Site:
        """Set or remove labels of a site. It then starts and stops tasks accordingly."""
        await self._views.refresh()
        before = self._find_record(name, caller)
        problems = SpecProblems()
        labels = {key: value for key, value in (before.labels | body.labels).items() if value is not None}
        check_labels(labels, "/labels", problems)
        problems.refuse_if_invalid("the site")
        after = replace(before, labels=labels, labels_version=before.labels_version + 1)
        lost = {task.id for task in self._catalog.list_tasks(before) if not task.is_assigned_to(after)}
        require_confirmation(list_backlog_losses([self._views.describe_site(before)], lost), confirmed=confirmed)
        return await self._change_site(request, before, after)

    @delete("/v1/sites/{name}", problems=(404, 503), destroys=True, **_ADMIN)
    async def revoke_site(
        self, name: str, caller: Caller, request: web.Request, *, confirmed: Confirmed = False
    ) -> Site:
        """Revoke a site. All live nodes refuse it within a second. The rows that it has delivered stay."""
        before = self._find_record(name, caller)
        if not (confirmed or before.revoked):
            await self._views.refresh()
            site = self._views.describe_site(before)
            require_confirmation(list_backlog_losses([site], {task.task for task in site.tasks}), confirmed=False)
            before = self._find_record(name, caller)
        return await self._change_site(request, before, replace(before, revoked=True))

    async def _change_site(self, request: web.Request, before: SiteRecord, after: SiteRecord) -> Site:
        await self._host.share_records(self._records, after)
        record_change(request, _select_audited_fields(before), _select_audited_fields(after))
        await self._views.refresh()
        return self._views.describe_site(self._records.find_site(after.name) or after)


def _check_site_body(body: SiteBody, caller: Caller) -> None:
    problems = SpecProblems()
    check_labels(body.labels or {}, "/labels", problems)
    if body.expires is not None and not 1 <= body.expires <= MAX_LIFE:
        problems.add("/expires", f"must be from 1s to {MAX_LIFE // 86_400}d", value=body.expires)
    if caller.tenant is not None and body.tenant not in (None, "default", caller.tenant):
        problems.add(
            "/tenant", f"your token is for the tenant {caller.tenant!r}", value=body.tenant, remedy="leave it out"
        )
    try:
        check_urls(body.urls)
    except ValueError as error:
        problems.add("/urls", str(error))
    problems.refuse_if_invalid("the site")


def _build_record(body: SiteBody, caller: Caller, before: SiteRecord | None, secret: bytes) -> SiteRecord:
    now = int(time.time())
    before = before or SiteRecord(name=body.name, tenant="default", created=now, invitation=0, token=b"", expires=0)
    tenant = caller.tenant or body.tenant or before.tenant
    return SiteRecord(
        name=body.name,
        tenant=tenant,
        created=before.created,
        invitation=before.invitation + 1,
        token=hash_credential(secret.hex()),
        expires=now + int(body.expires or DEFAULT_LIFE) + 1,
        urls=tuple(body.urls) or before.urls,
        labels=body.labels or before.labels,
        labels_version=before.labels_version + 1,
    )


def _select_audited_fields(site: SiteRecord) -> dict[str, Any]:
    return {name: getattr(site, name) for name in ("tenant", "labels", "urls", "invitation", "revoked")}
