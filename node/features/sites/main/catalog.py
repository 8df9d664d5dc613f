"""Keeps a copy of all tasks with `sites` on every node, and derives the assignments of a site from it.

The steward of such a task announces each change in a shared record, a `TaskNotice`. Every node then fetches the task.
So no node searches the other tasks, and an idle mesh sends nothing.

A site pauses the tasks that are missing from its assignments, so it should never get a list that is incomplete, or
older than its own. A node withholds the list while it lacks an announced task. Also, a digest begins with the sum of
the versions behind it, which only rises: a node that has a lower sum than the site has missed an announcement.

A site removes a task only if it is told that the task has ended. A mesh that has lost a task, for example because it
was restored from an older backup, does not say so.
"""

import asyncio
import contextlib
import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from collect_node.grouping import group_pairs
from collect_node.plugin import Permanent
from collect_node.schema.sites import AssignedSink, Assignment
from collect_node.schema.spec import TaskSpec
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused, build_not_found, build_refusal
from node.core.task_view import TaskReader
from node.features.sites.main.records import SiteRecord, TaskNotice, TaskNotices
from node.features.sites.protocol.traits import describe_sink
from node.runtime.calls import NoAnswer, SlotRouter
from node.service import ServiceHost
from node.spec.masks import list_mask_secrets
from node.spec.streams import list_all_transforms
from sharding.ids import TaskId, parse_task_id
from state import merge
from state.commands import CommandSites, Delete, Pause, ReplaceSpec, Resume

FETCH_TIMEOUT = 2.0
"""Seconds that a replica has to answer."""
SETTLE_TIME = 120.0
"""Seconds, with all members alive, after which an older state counts as the truth, as after a restore of a backup."""
EARLIER_SPEC_MS = 30 * 86_400_000
"""Milliseconds after an edit for which sites may still deliver the tables that it has removed."""
MAX_EARLIER_SPECS = 20
_LOST = -1
"""The revision in the notice of a task that is gone, although no steward has seen its deletion."""
_MAIN_KEYS = frozenset(
    {"sink", "placement", "sites", "tenant", "isolated", "on_partition", "diff", "project", "description"}
)
"""The keys of a spec that a site does not get."""


class TaskCopy(msgspec.Struct, kw_only=True):
    """A task with `sites`. `spec`: in its canonical form. `history`: the commands for its sites, oldest first.

    `roots`, `origin`: see `TaskRequirements`. `earlier_specs`: the specs that edits have replaced, each with the time
    of the edit in milliseconds since the epoch.
    """

    revision: int
    commands: int
    created_ms: int
    spec: bytes
    generation: int
    cancelled: bool
    history: list[CommandSites]
    roots: dict[str, str] = {}
    origin: str = ""
    earlier_specs: list[tuple[int, bytes]] = []


class ReadSiteTask(Call[TaskCopy], name="site-task"):
    """Any node -> a replica: read a task with `sites`."""

    id: str


class AnnounceSiteTasks(Call[list[TaskNotice]], name="site-tasks"):
    """Any node -> all nodes: announce changes now. Answer: all notices, so that a user sees a change at once."""


class SiteTaskEntry:
    """A task with `sites`, prepared for building assignments. `sink`: None if this node lacks the sink's plugin."""

    def __init__(self, notice: TaskNotice, copy: TaskCopy, host: ServiceHost) -> None:
        self.notice = notice
        self._copy = copy
        self._scheduler = host.core.scheduler
        self.id = notice.task
        self.spec = msgspec.json.decode(copy.spec, type=TaskSpec)
        self.name = self.spec.name or self.id
        self.mask_secrets = list_mask_secrets(list_all_transforms(self.spec))
        self.roots = copy.roots
        self.origin = copy.origin
        self._site_spec = {key: value for key, value in msgspec.json.decode(copy.spec).items() if key not in _MAIN_KEYS}
        self.sink: AssignedSink | None = None
        with contextlib.suppress(Permanent):
            self.sink = describe_sink(self.spec.sink[0], host.registry)
        self._by_site = group_pairs((command.site, index) for index, command in enumerate(copy.history))

    @property
    def is_mirror(self) -> bool:
        """Whether a change stream would update the rows of the sink, and not write a history."""
        return self.sink is not None and self.sink.traits.mirrors_changes and self.sink.mode in ("", "upsert")

    def is_assigned_to(self, site: SiteRecord) -> bool:
        return self.spec.tenant == site.tenant and site.matches(self.spec.sites or {})

    def list_earlier_specs(self) -> list[str]:
        """List the specs, as JSON, under which a site may have collected what it has not delivered yet."""
        oldest_ms = read_wall_ms() - EARLIER_SPEC_MS
        return [spec.decode() for replaced_ms, spec in self._copy.earlier_specs if replaced_ms > oldest_ms]

    def _list_commands(self, site: str) -> list[CommandSites]:
        return [
            self._copy.history[index] for index in sorted([*self._by_site.get("", ()), *self._by_site.get(site, ())])
        ]

    def is_paused_at(self, site: str) -> bool:
        """Check the last pause or resume that concerns the site. A cancelled task is paused, and keeps its state."""
        if self._copy.cancelled or self.spec.tenant in self._scheduler.paused_tenants:
            return True
        actions = (command.action for command in reversed(self._list_commands(site)))
        return next((action for action in actions if action in ("pause", "resume")), "") == "pause"

    def build_assignment(self, site: str) -> Assignment:
        """Build the task as a site gets it. The commands for that site become counters."""
        assert self.sink is not None
        commands = self._list_commands(site)
        counts = Counter(command.action for command in commands)
        return Assignment(
            task=self.id,
            name=self.name,
            created_ms=self._copy.created_ms,
            spec=self._site_spec,
            sink=self.sink,
            paused=self.is_paused_at(site),
            generation=self._copy.generation + counts["refresh"],
            refreshes=counts["refresh"],
            stream_refreshes=dict(Counter(stream for command in commands for stream in command.streams)),
            runs=counts["run"],
            retries=counts["retry"],
            replays=counts["replay"],
            accepts=counts["accept"],
            admissions=counts["accept-new"],
            reloads=counts["reload"],
            site=site,
        )


def _list_replaced_specs(reader: TaskReader) -> list[tuple[int, bytes]]:
    """List the latest specs that a task no longer has, each with the time at which it was replaced."""
    current = reader.raw_spec
    replaced = []
    for fact in sorted(reader.facts.commands, key=lambda fact: (fact.revision, fact.at_ms)):
        if fact.kind == ReplaceSpec.kind and (spec := fact.arguments.get("spec", current)) != current:
            replaced.append((fact.at_ms, current))
            current = spec
    return replaced[-MAX_EARLIER_SPECS:]


class _Summary(NamedTuple):
    """What is derived from the notices about all tasks.

    `versions`: the sum of all notices, by tenant. `incomplete`: tenants with a task that is not up to date here.
    """

    notices: Mapping[bytes, TaskNotice]
    versions: Counter[str]
    incomplete: set[str]


class TaskCatalog:
    """This node's copy of all tasks with `sites`.

    `tasks`: by id. A task that cannot be fetched keeps its earlier state here.
    """

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._notices = host.get_shared_records(TaskNotices)
        self._routes = SlotRouter(host.core)
        self._refreshing = asyncio.Lock()
        self.tasks: dict[str, SiteTaskEntry] = {}
        self._summary = _Summary({}, Counter(), set())
        self._hashes: dict[str, tuple[tuple[str, int, int, bool], str]] = {}
        self._behind_since: dict[str, float] = {}

    def list_tasks(self, site: SiteRecord) -> list[SiteTaskEntry]:
        return [task for task in self.tasks.values() if task.is_assigned_to(site)]

    def is_complete(self, tenant: str) -> bool:
        """Check whether this node has the announced state of all tasks of a tenant."""
        return self._summary.notices == self._notices.by_key and tenant not in self._summary.incomplete

    def choose_assignments(self, site: SiteRecord, digest: str) -> tuple[list[Assignment] | None, str]:
        """Return the assignments and their digest, for a site that has `digest`. None: it should keep its own."""
        version = self._summary.versions[site.tenant] + site.labels_version
        known_version, _, known_hash = digest.partition("-")
        is_behind = known_version.isdecimal() and len(known_version) < 20 and int(known_version) > version
        if not self.is_complete(site.tenant) or self._should_wait(f"site {site.name}", is_behind=is_behind):
            return None, digest

        key = (site.tenant, version, site.labels_version, site.tenant in self._host.core.scheduler.paused_tenants)
        if self._hashes.get(site.name) == (key, known_hash):
            return None, f"{version}-{known_hash}"
        assignments = [
            task.build_assignment(site.name)
            for task in sorted(self.list_tasks(site), key=lambda candidate: candidate.id)
        ]
        current = hashlib.blake2b(msgspec.json.encode(assignments, order="deterministic"), digest_size=12).hexdigest()
        self._hashes[site.name] = key, current
        return None if current == known_hash else assignments, f"{version}-{current}"

    def find_ended_tasks(self, site: SiteRecord, task_ids: Iterable[str]) -> dict[str, str]:
        """Return why each of these tasks is over for the site. A task that this mesh does not know is left out."""
        if not self.is_complete(site.tenant):
            return {}
        ended = {}
        for task_id in task_ids:
            notice = self._notices.get(task_id.encode())
            if notice is None or notice.tenant != site.tenant or notice.revision == _LOST:
                continue
            if notice.ended or not self.tasks[task_id].is_assigned_to(site):
                ended[task_id] = "deleted" if notice.ended else "unmatched"
        return ended

    def _should_wait(self, subject: str, *, is_behind: bool) -> bool:
        """Check whether this node may still catch up with what others know about a site or a task."""
        if not is_behind or self._host.list_dead_nodes():
            self._behind_since.pop(subject, None)
            return is_behind
        return read_boottime() - self._behind_since.setdefault(subject, read_boottime()) < SETTLE_TIME

    # ---- on every node

    async def refresh(self) -> None:
        """Fetch the tasks whose notices have changed."""
        async with self._refreshing:
            notices = self._notices.by_key
            if notices is self._summary.notices and not self._summary.incomplete:
                return

            wanted = [notice for notice in notices.values() if not notice.ended]
            entries = await asyncio.gather(*map(self._fetch_task, wanted))
            self.tasks = {entry.id: entry for entry in entries if entry is not None}

            incomplete = set()
            for notice, entry in zip(wanted, entries, strict=True):
                # A task that could not be fetched keeps its earlier notice. `sink` is None if this node lacks the
                # plugin.
                is_current = entry is not None and entry.notice == notice and entry.sink is not None
                if not is_current:
                    incomplete.add(notice.tenant)
            self._summary = _Summary(notices, Counter(), incomplete)
            self._hashes.clear()
            for notice in notices.values():
                self._summary.versions[notice.tenant] += notice.version

    async def catch_up(self) -> None:
        """Fetch even the changes that the stewards have not announced yet."""
        answers = await self._host.ask_live_nodes(AnnounceSiteTasks())
        notices = {notice for answer in answers.values() for notice in answer or ()}
        news = []
        for notice in notices:
            known = self._notices.get(notice.key)
            if known is None or known.merge(notice) != known:
                news.append(notice)
        if news:
            await self._host.share_records(self._notices, *news)
        await self.refresh()

    async def _fetch_task(self, notice: TaskNotice) -> SiteTaskEntry | None:
        known = self.tasks.get(notice.task)
        task_id = parse_task_id(notice.task)
        if task_id is None or (known is not None and known.notice == notice):
            return known
        for node in self._routes.list_replicas(task_id.slot):
            with contextlib.suppress(NoAnswer, Refused):
                copy = await self._host.rpc.call_node(node, ReadSiteTask(notice.task), timeout=FETCH_TIMEOUT)
                if (copy.revision, copy.commands) == (notice.revision, notice.commands):
                    return SiteTaskEntry(notice, copy, self._host)
        return known

    async def find_task(self, site: SiteRecord, task_id: str) -> SiteTaskEntry:
        """Find a task of a site. Raises Refused: 404 if it is not assigned, or 503 if this node cannot tell."""
        if (task := self.tasks.get(task_id)) is not None and task.is_assigned_to(site):
            return task
        if not (self._host.health.is_authoritative and self.is_complete(site.tenant)) or (
            self._host.list_dead_nodes() and self._notices.get(task_id.encode("utf-8", "replace")) is None
        ):
            raise build_refusal(503, "comparing", "this node does not know all tasks yet", retry_after=1.0)
        raise build_not_found(f"the task {task_id[:64]!r} is not assigned to the site {site.name}")

    # ---- on replicas and stewards

    def _open_task(self, task: TaskId) -> TaskReader | None:
        try:
            archived = self._host.driver.compactor.read_archived(task.slot, task.submission)
            return TaskReader(self._host.core, task, read_wall_ms(), archived)
        except (KeyError, Refused):
            return None

    @handles
    async def _read_task(self, call: ReadSiteTask) -> TaskCopy:
        reader = self._open_task(task_id) if (task_id := parse_task_id(call.id)) else None
        if reader is None or reader.effective.spec.sites is None:
            raise build_not_found(f"there is no task {call.id} with sites")

        history = []
        for command in merge.list_commands(reader.facts.commands):
            if isinstance(command, CommandSites):
                history.append(command)
            elif isinstance(command, Pause | Resume | Delete):
                history.append(CommandSites("pause" if isinstance(command, Pause) else "resume"))

        return TaskCopy(
            revision=reader.desired.revision,
            commands=len(reader.facts.commands),
            created_ms=reader.submission.created_ms,
            spec=msgspec.json.encode(reader.effective.current, order="deterministic"),
            generation=reader.effective.generation,
            cancelled=not reader.live_task.recurring,
            history=history,
            roots=reader.home.roots,
            origin=reader.home.node,
            earlier_specs=_list_replaced_specs(reader),
        )

    @handles
    async def _announce_now(self, _: AnnounceSiteTasks) -> list[TaskNotice]:
        await self.announce_changes()
        return list(self._notices.by_key.values())

    async def announce_changes(self) -> None:
        """Announce the changes of the tasks that this node stewards. Raises Refused if it cannot save them."""
        core = self._host.core
        scheduler = self._host.core.scheduler
        ids = {TaskId(*key) for key in scheduler.site_tasks}
        scheduler.site_tasks.clear()
        ids.update(
            task
            for notice in self._notices.by_key.values()
            if not notice.ended and (task := parse_task_id(notice.task))
        )
        ids.update(filter(None, map(parse_task_id, self._behind_since)))
        own = (task for task in ids if core.find_steward(task.slot) == core.me)
        if notices := list(filter(None, map(self._find_change, own))):
            await self._host.share_records(self._notices, *notices)

    def _find_change(self, task: TaskId) -> TaskNotice | None:
        known = self._notices.get(str(task).encode())
        reader = self._open_task(task)
        if reader is not None:
            ended = reader.desired.deleted or reader.live_task.effective.spec.sites is None
            state = TaskNotice(
                str(task), reader.submission.tenant, 1, reader.desired.revision, len(reader.facts.commands), ended
            )
        elif known is not None:
            state = msgspec.structs.replace(known, revision=_LOST, ended=True)
        else:
            return None

        if known is None:
            return state
        is_behind = (state.revision, state.commands) < (known.revision, known.commands)
        if self._should_wait(str(task), is_behind=is_behind):
            return None
        if msgspec.structs.replace(state, version=known.version) == known:
            return None
        return msgspec.structs.replace(state, version=known.version + 1)
