"""Describes sites for users, from their records, their tasks and their last reports."""

import asyncio
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from collect_node.plurals import format_count
from collect_node.schema.sites import Site, SiteState, SiteTask, TaskReport
from collect_node.site_status import choose_status
from node.core.task_view import format_timestamp
from node.features.sites.main.catalog import SiteTaskEntry, TaskCatalog
from node.features.sites.main.directory import SiteDirectory
from node.features.sites.main.mask_keys import MaskKeyComparison
from node.features.sites.main.problems import find_problems, insert_name
from node.features.sites.main.records import SiteRecord
from node.features.sites.main.sightings import Sighting, Sightings

WARNING_LIFE = 7 * 86_400
"""Seconds for which a takeover, or a notice of a site, is shown."""
REFUSAL_LIFE = 3600
"""Seconds for which a refused clone is shown after its last request."""
FULL_WINDOW = 10.0
"""A buffer counts as full if collection has waited for room within this many seconds before the report."""


@dataclass(eq=False, repr=False)
class SiteViews:
    directory: SiteDirectory
    catalog: TaskCatalog
    sightings: Sightings

    async def refresh(self) -> None:
        """Fetch the latest tasks and reports from other nodes. Without sites, that sends no message."""
        if self.directory.records.by_key:
            await asyncio.gather(self.catalog.catch_up(), self.sightings.refresh())

    def describe_sites(self, tenant: str | None = None, task_ids: Collection[str] | None = None) -> list[Site]:
        """Describe the sites by name. `task_ids`: only the sites that run one of these tasks, with only those."""
        records = (site for _, site in sorted(self.directory.records.by_key.items()) if tenant in (None, site.tenant))
        keys = self._compare_mask_keys()
        sites = (self._describe_site(site, task_ids, keys) for site in records)
        return [site for site in sites if task_ids is None or site.tasks]

    def describe_site(self, site: SiteRecord) -> Site:
        return self._describe_site(site, None, self._compare_mask_keys())

    def _compare_mask_keys(self) -> MaskKeyComparison:
        keys = MaskKeyComparison()
        if not any(entry.mask_secrets for entry in self.catalog.tasks.values()):
            return keys
        for _, site in sorted(self.directory.records.by_key.items()):
            for report in self.sightings.get(site.name, site.invitation).report.tasks:
                entry = self.catalog.tasks.get(report.task)
                if report.backlog.mask_keys and entry and entry.is_assigned_to(site) and not site.revoked:
                    keys.add_site(entry, site.name, report.backlog.mask_keys)
        return keys

    def _describe_site(self, site: SiteRecord, task_ids: Collection[str] | None, keys: MaskKeyComparison) -> Site:
        seen = self.sightings.get(site.name, site.invitation)
        now = time.time()
        report = seen.report

        entries = [] if site.revoked else self.catalog.list_tasks(site)
        reports = {task.task: task for task in report.tasks}
        tasks = [
            _describe_task(site, entry, reports.get(entry.id), seen, now)
            for entry in sorted(entries, key=lambda entry: entry.name)
            if task_ids is None or entry.id in task_ids
        ]
        for task in tasks:
            task.warnings += keys.list_warnings(task)

        last_seen = max(seen.seen_at, site.enrolled)
        ages = [task.data_age for task in tasks if task.data_age is not None]
        is_buffer_full = report.buffer_full_at is not None and report.at - report.buffer_full_at < FULL_WINDOW
        clones = [] if site.revoked else list(_list_clone_warnings(site, seen, now))
        described = Site(
            name=site.name,
            tenant=site.tenant,
            labels=site.labels,
            state=self._choose_state(site, now - last_seen),
            created_at=_format_time(site.created),
            last_seen=_format_time(last_seen) if last_seen else None,
            address=seen.address or None,
            version=report.version or None,
            backlog_records=sum(task.backlog_records for task in tasks),
            backlog_bytes=sum(task.backlog_bytes for task in tasks),
            data_age=max(ages, default=None),
            buffer_bytes=report.buffer_bytes,
            buffer_limit=report.buffer_limit,
            buffer_full=is_buffer_full,
            warnings=[*_list_warnings(site, seen, now), *clones],
            tasks=tasks,
        )
        described.problems = find_problems(described, reports, clones)
        described.status = choose_status(described, tasks)
        return described

    def _choose_state(self, site: SiteRecord, silence: float) -> SiteState:
        if not site.is_active:
            return "revoked" if site.revoked else "invited"
        return "online" if silence < self.directory.offline_after else "offline"


def _format_time(seconds: float) -> str:
    return format_timestamp(int(seconds * 1000))


def _list_warnings(site: SiteRecord, seen: Sighting, now: float) -> Iterator[str]:
    if site.revoked:
        if records := sum(task.backlog.records for task in seen.report.tasks):
            remedy = f"to deliver them, admit it again with `collect sites add {site.name}`"
            yield f"it keeps {format_count(records, 'undelivered row')}, as of its last report; {remedy}"
        return

    yield from seen.report.warnings
    if not site.credential and site.expires <= now:
        yield f"its token has expired; `collect sites add {site.name}` gives a new one"


def _list_clone_warnings(site: SiteRecord, seen: Sighting, now: float) -> Iterator[str]:
    if now - seen.refused_at < REFUSAL_LIFE and seen.refused_instance not in (site.instance, ""):
        kept = f", and keeps {format_count(seen.refused_records, 'undelivered row')}" if seen.refused_records else ""
        yield (
            f"a second computer with this site's identity was refused at {_format_time(seen.refused_at)}, from "
            f"{seen.refused_address}{kept}: one of the two is a clone or a restored disk image. If the refused "
            f"computer is the real site, start it with a token from `collect sites add {site.name} --replace`. If it "
            "is not, stop it, or add it as another site"
        )
    if now - site.taken_over < WARNING_LIFE:
        yield (
            f"a restored disk image took over at {_format_time(site.taken_over)}; it continues from what "
            "the sinks have. If it is a clone, the original is refused when its link returns, and keeps its buffer"
        )


def _describe_task(
    site: SiteRecord, entry: SiteTaskEntry, report: TaskReport | None, seen: Sighting, now: float
) -> SiteTask:
    """Describe one task at one site. `report`: None until the site has reported on it."""
    task = SiteTask(
        site=site.name, task=entry.id, name=entry.name, tenant=site.tenant, paused=entry.is_paused_at(site.name)
    )
    if report is None:
        return task
    backlog = report.backlog

    site_now = seen.report.at + max(0.0, now - seen.reported_at)  # by the clock of the site
    task.state = report.state
    task.last_run = report.last_run or None
    task.backlog_records = backlog.records
    task.backlog_bytes = backlog.bytes
    # Only a change stream reports a lag.
    if not backlog.records and report.lag is not None:
        task.backlog_bytes = 0  # an idle change stream always has a few checkpoints in the buffer
    task.delivered_records = backlog.delivered_records
    task.dead_letters = report.dead_letters
    task.error = insert_name("; ".join(filter(None, (report.error, backlog.error, *report.stopped))), site.name) or None
    task.blocked = backlog.blocked or report.state == "refused"
    task.warnings = list(report.warnings)
    if backlog.current_at is not None:
        task.data_age = round(max(0.0, site_now - backlog.current_at) + (report.lag or 0), 3)
    if backlog.notice and site_now - (backlog.notice_at or site_now) < WARNING_LIFE:
        task.warnings.append(insert_name(backlog.notice, site.name))
    return task
