"""Keeps a site in step with the main mesh: it enrolls, fetches its assignments, and reports on them.

Two loops run independently, so that the site works without a link. One applies the stored assignments and builds the
report. The other exchanges the report for new assignments.
"""

import asyncio
import contextlib
import math
import random
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.plurals import format_count
from collect_node.schema.sites import (
    ENROLL_PATH,
    MAX_PREVIOUS_INSTANCES,
    SITE_PROTOCOL,
    SYNC_PATH,
    Assignment,
    Backlog,
    EnrollAnswer,
    EnrollRequest,
    SiteReport,
    SyncAnswer,
    SyncRequest,
    TaskReport,
)
from node.base.calls import CountUndelivered, NoteAssignedAlert, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused
from node.features.sites.protocol.site_tokens import (
    build_site_headers,
    generate_instance,
    hash_credential,
    parse_site_token,
)
from node.features.sites.uplink.assignments import derive_local_name
from node.features.sites.uplink.computer import read_marks
from node.features.sites.uplink.link import HttpsLink
from node.features.sites.uplink.readings import SourceReadings
from node.features.sites.uplink.reports import explain_log_risk
from node.features.sites.uplink.state import Invitation, SiteState, save_state
from node.features.sites.uplink.tasks import AssignedTasks
from node.replication_slots import REPLICATION_SLOT_LAG, SourceReleases
from node.service import ServiceHost
from node.spec.units import format_duration
from plugins.shared.concurrency import wait_for_event

if TYPE_CHECKING:
    from node.features.sites.uplink.forwarder import Forwarder

log = get_logger(__name__)

ROUND_INTERVAL = 1.0
"""Seconds between two looks at the local tasks."""
MIN_SYNC_INTERVAL = 0.25
MAX_SYNC_INTERVAL = 600.0
MIN_BACKOFF = 0.5
MAX_BACKOFF = 20.0
"""Seconds between two attempts while the link is down."""
OUTAGE_SECONDS = 15.0
"""A shorter outage raises no alert."""
FULL_SECONDS = 25.0
"""The buffer counts as full for this long after collection has last waited for room."""
RETENTION_INTERVAL = 300.0
"""Seconds between two questions to a source about how long it keeps its log."""
ALERT_SECONDS = 3600.0
"""Seconds for which reports mention the alert of a plugin, counted from the first that reaches the main mesh."""
MAX_CLOCK_ERROR = 300.0
"""Seconds by which the clock of a site may be wrong without a warning."""
MAX_URLS = 16
MAX_DEPTH = 64
"""The most addresses that the main mesh may name, and the most levels of nesting in its answer."""
_UNKNOWN = (
    "the main mesh does not know the task {name}, perhaps because it was restored from a backup. The site has paused "
    "the task, and keeps its buffer and replication slot. To continue, restore the task with `collect backup restore`"
)
_ENDED = {
    "unmatched": "the labels of the site no longer match the task {name}, but the site keeps {kept}. To deliver them, "
    "set the earlier labels",
    "deleted": "the task {name} was deleted, but the site keeps {kept}. To deliver them, restore the task with "
    "`collect backup restore`",
}
_COPIED = "its data directory was copied from another computer or path, and the main mesh has not accepted it yet"
_STOPPING = "stopping"
"""The reason to keep a task whose run may still commit. It raises no warning."""
_HALTS = ("site-revoked", "site-fenced", "site-cloned", "site-unknown")


class UpstreamAgent:
    """Set `forwarder` before `run`."""

    forwarder: "Forwarder"

    def __init__(self, host: ServiceHost, link: HttpsLink, state: SiteState) -> None:
        self._host = host
        self._link = link
        self._state = state
        self._tasks = AssignedTasks(host, state, self._save_state, self.announce_assignments)
        self._readings = SourceReadings(host, link, self._tasks.find_local_task)

        self._report = SiteReport()
        self._sync_due = asyncio.Event()
        self._round_due = asyncio.Event()
        self._has_report = asyncio.Event()
        self._sync_lock = asyncio.Lock()

        self._instance = ""
        self._began_at = read_boottime()
        self._previous = list[str]()
        self._announced: object = None

        self._outage = ""
        self._answered_at = read_boottime()
        self._token_error = self._round_error = ""
        self._clock_error = 0.0
        self._log_risks: dict[str, str] = {}
        """Local task -> what happens at its source because it does not collect."""
        self._retentions: dict[str, float | None] = {}

    def _save_state(self) -> None:
        save_state(self._host.data, self._host.secrets.cipher, self._state)

    def note_start(self) -> None:
        """Find out whether the data directory was moved or copied. Call `begin_instance` next, which saves that."""
        state = self._state
        marks = read_marks(self._host.data)
        if state.marks is None or not state.marks.is_same_computer(marks):
            state.computer = generate_instance()
            state.is_copy = state.is_copy or state.is_running
        elif state.is_running and marks.is_copy_of(state.marks):
            state.is_restored = True
        if state.is_copy:
            state.halted = state.halted or _COPIED
        state.marks = marks
        state.is_running = True

    def note_stop(self) -> None:
        self._state.is_running = False
        with contextlib.suppress(OSError):  # it matters only if the data directory is moved
            self._save_state()

    @property
    def is_halted(self) -> bool:
        return bool(self._state.halted)

    def begin_instance(self) -> None:
        """Choose a new instance id, and save it before the main mesh can see it. Raises OSError."""
        known = self._state.instances
        self._previous = [*known[:1], *known[1:][1 - MAX_PREVIOUS_INSTANCES :]]
        self._instance = generate_instance()
        self._began_at = read_boottime()
        self._link.headers = None
        self._state.instances = [*self._previous, self._instance]
        self._save_state()

    async def renew_instance(self) -> None:
        """Register a new instance, so that a clone with the same one is refused. Deliveries wait until it is done."""
        async with self._sync_lock:
            self.begin_instance()
        self._sync_due.set()
        with contextlib.suppress(Refused, OSError, msgspec.DecodeError):  # the next attempt reports it
            await self._sync_once()

    async def refresh_stream(self, task: str, stream: str) -> None:
        """End the run of a local task, and collect one stream again; "" for all. Raises Refused."""
        await self._tasks.refresh_stream(task, stream)

    @handles
    async def _note_alert(self, call: NoteAssignedAlert) -> None:
        for local in self._state.tasks.values():
            if local.id == call.id and not local.has_new_alert:
                local.has_new_alert = True
                with contextlib.suppress(OSError):  # it is reported all the same
                    self._save_state()

    @handles
    async def _count_undelivered(self, call: CountUndelivered) -> int | None:
        """Count what a deletion discards. A task that is still assigned is created again, and keeps its buffer."""
        for task, local in self._state.tasks.items():
            if local.id == call.id and task in self._state.orphans:
                return self.forwarder.count_undelivered(task)
        return 0

    def announce_assignments(self) -> None:
        """Tell the forwarder which local task belongs to which assignment."""
        tasks = self._state.tasks
        current = {
            assignment.task: (assignment, tasks[assignment.task].id)
            for assignment in self._state.assignments
            if assignment.task in tasks
        }
        if current != self._announced:
            self._announced = current
            self.forwarder.set_assignments(current)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._apply_forever())
            group.create_task(self._sync_forever())
            group.create_task(self._readings.run())
            group.create_task(self._ask_sources_forever())

    # ---- local tasks

    async def _apply_forever(self) -> None:
        while not self._host.health.is_authoritative:
            await asyncio.sleep(0.05)
        while True:
            self._round_due.clear()
            try:
                await self._tasks.apply_assignments()
                self._round_error = ""
                self._forget_deleted_orphans()
                await self._update_report()
            except Exception as error:  # the next round may succeed, and the link must stay up
                if self._round_error != str(error):
                    is_bug = not isinstance(error, Refused)
                    log.warning("the tasks of the main mesh cannot be applied", error=str(error), exc_info=is_bug)
                self._round_error = str(error)
            self._has_report.set()
            await wait_for_event(self._round_due, ROUND_INTERVAL)

    def _forget_deleted_orphans(self) -> None:
        """Give up the kept assignments whose local task the owner of the site has deleted."""
        state = self._state
        existing = {task for task, local in state.tasks.items() if local.id in self._tasks.tasks}
        if deleted := state.orphans.keys() - existing:
            state.orphans = {task: reason for task, reason in state.orphans.items() if task in existing}
            state.assignments = [assignment for assignment in state.assignments if assignment.task not in deleted]
            self._save_state()

    async def _update_report(self) -> None:
        backlogs = await self.forwarder.read_backlogs()
        before = self._report
        reports = [self._tasks.describe_assignment(assignment) for assignment in self._state.assignments]
        self._log_risks = {}
        for report in reports:
            report.backlog = backlogs.get(report.task) or Backlog()
            self._add_log_risk(report)
        self._report = SiteReport(
            version=self._host.version,
            buffer_bytes=self.forwarder.used_bytes,
            buffer_limit=self._host.config.upstream.buffer_size,
            buffer_full_at=self.forwarder.full_at,
            tasks=reports,
        )

        is_newly_full = self._report.buffer_full_at is not None and before.buffer_full_at is None
        if is_newly_full or list(map(_summarize_report, reports)) != list(map(_summarize_report, before.tasks)):
            self._sync_due.set()

    def _add_log_risk(self, report: TaskReport) -> None:
        """If a task does not collect, warn of what that does to the log of its source."""
        local = self._state.tasks.get(report.task)
        task = self._tasks.tasks.get(local.id) if local else None
        is_stopped = report.state == "refused" or report.task in self._state.orphans
        is_idle = report.state not in ("pending", "scheduled", "running")
        # A paused or ended task counts once it is further behind the log than the limit for alerts.
        is_forgotten = is_idle and (report.lag or 0) > self._host.settings.get(REPLICATION_SLOT_LAG)
        is_held = self.is_buffer_full or self._state.halted or is_stopped or is_forgotten
        if not (task and is_held):
            return

        if risk := explain_log_risk(task, self._tasks.find_source(task.id), self._retentions):
            report.warnings.append(risk)
            report.log_risk = risk
            self._log_risks[task.id] = risk

    async def _ask_sources_forever(self) -> None:
        """Do what needs a source, which may be slow to answer."""
        await self._has_report.wait()
        measured_at: dict[str, float] = {}
        while True:
            await asyncio.sleep(ROUND_INTERVAL)
            with contextlib.suppress(Refused, OSError):  # it is tried again
                await self._tasks.release_sources()
                for task_id in list(self._log_risks):
                    is_due = read_boottime() - measured_at.get(task_id, -math.inf) > RETENTION_INTERVAL
                    task = self._tasks.tasks.get(task_id)
                    if is_due and task and task.changes and not task.changes.slot:  # a slot keeps the log anyway
                        measured_at[task_id] = read_boottime()
                        self._retentions[task_id] = await SourceReleases(self._host).measure_retention(task)

    @property
    def is_buffer_full(self) -> bool:
        return self.forwarder.full_at is not None and time.time() - self.forwarder.full_at < FULL_SECONDS

    # ---- the main mesh

    async def _sync_forever(self) -> None:
        await wait_for_event(self._has_report, 10.0)
        backoff = MIN_BACKOFF
        while True:
            self._sync_due.clear()
            try:
                interval = await self._sync_once()
            except Exception as error:  # noqa: BLE001 -- the node also runs the tasks of its owner
                self._record_outage(error)
                wait = error.retry_after if isinstance(error, Refused) else None
                await asyncio.sleep((wait or 0) + backoff * random.uniform(0.5, 1))
                backoff = min(2 * backoff, MAX_BACKOFF)
            else:
                backoff = MIN_BACKOFF
                await asyncio.sleep(MIN_SYNC_INTERVAL)
                pause = min(interval, MAX_SYNC_INTERVAL) * random.uniform(0.9, 1) - MIN_SYNC_INTERVAL
                await wait_for_event(self._sync_due, pause)

    def _record_outage(self, error: Exception) -> None:
        text = f"its answer is not understood ({error})" if isinstance(error, msgspec.DecodeError) else str(error)
        if text != self._outage and text not in (self._state.halted, self._token_error):
            log.warning("no link to the main mesh; the site keeps trying", reason=text)
        self._outage = text

    async def _sync_once(self) -> float:
        """Send the report, and store the answer. Returns the seconds until the next one is due."""
        async with self._sync_lock:
            state = self._state
            self._link.urls = self._host.config.upstream.urls or (*state.urls, *state.token_urls)
            if state.invitation is not None:
                await self._enroll(state.invitation)

            headers = build_site_headers(state.credential, self._instance)
            report = msgspec.structs.replace(self._report, at=time.time(), warnings=list(self._list_shared_warnings()))
            tasks = [assignment.task for assignment in state.assignments]
            request = SyncRequest(
                report=report,
                previous=self._previous,
                digest=state.digest,
                tasks=tasks,
                computer=state.computer,
                is_copy=state.is_copy,
                is_restored=state.is_restored,
                uptime=read_boottime() - self._began_at,
            )
            try:
                body = await self._link.post_json(SYNC_PATH, request, headers)
            except Refused as refused:
                if refused.problem.type.endswith("site-cloned") and not state.is_copy:
                    self._note_clone()
                if refused.problem.type.endswith(_HALTS):
                    self._halt_site(str(refused))
                raise

            answer = decode_answer(body)
            self._clock_error = 0.0 if answer.at is None else time.time() - answer.at
            self._store_answer(answer)
            for local in state.tasks.values():
                if local.has_new_alert:  # see ALERT_SECONDS
                    local.has_new_alert = False
                    local.alert_until = time.time() + ALERT_SECONDS

            # The link has no headers, and sends no deliveries, until the main mesh has accepted this instance.
            if self._outage or self._link.headers is None:
                log.info("connected to the main mesh", site=state.name, url=self._link.url)
                self._link.headers = headers
                self.forwarder.on_link_up()
            self._answered_at = read_boottime()
            self._outage = ""
            self._readings.join_sessions(answer.readings)
            return answer.interval

    async def _enroll(self, invitation: Invitation) -> None:
        """Exchange the token. If it is refused, a site that has a credential continues with that."""
        state = self._state
        token = parse_site_token(invitation.token)
        request = EnrollRequest(
            name=token.name,
            secret=token.secret.hex(),
            verifier=hash_credential(invitation.credential).hex(),
            protocol=SITE_PROTOCOL,
        )
        try:
            answer = msgspec.json.decode(await self._link.post_json(ENROLL_PATH, request, {}), type=EnrollAnswer)
        except Refused as refused:
            if refused.problem.status == 401 and self._token_error != str(refused):
                self._token_error = str(refused)
                log.error("the main mesh refuses the token of --upstream", reason=self._token_error)
            if refused.problem.status == 401 and state.credential:
                state.invitation = None
                return
            raise

        state.urls = answer.urls[:MAX_URLS]
        state.credential = invitation.credential
        state.invitation = None
        state.tokens.append(hash_credential(invitation.token))
        self._token_error = ""
        self._save_state()
        log.info("joined the main mesh", site=answer.name, mesh=answer.mesh)

    def _note_clone(self) -> None:
        """Count as another computer from now on, so that a restart does not pass for a restore."""
        self._state.computer = generate_instance()
        self._state.is_copy = True
        self._save_state()

    def _halt_site(self, reason: str) -> None:
        """Stop collecting: the site might take messages or changes that only another one can deliver."""
        self._link.headers = None
        if reason != self._state.halted:
            log.error("the main mesh refuses this site; it stops collecting, and keeps its buffer", reason=reason)
            self._state.halted = reason
            self._round_due.set()
            self._save_state()

    def _store_answer(self, answer: SyncAnswer) -> None:
        """Save the assignments of the answer. A task that it no longer lists stays paused while it is an orphan."""
        state = self._state
        listed = answer.assignments
        urls = answer.urls[:MAX_URLS] or state.urls
        changes: dict[str, object] = {"instances": [self._instance], "halted": "", "urls": urls}
        changes |= {"is_copy": False, "is_restored": False}
        if listed is None:  # the site keeps the assignments that it has
            listed = [assignment for assignment in state.assignments if assignment.task not in state.orphans]
        else:
            changes["digest"] = answer.digest

        ids = {assignment.task for assignment in listed}
        missing = [
            msgspec.structs.replace(assignment, paused=True)
            for assignment in state.assignments
            if assignment.task not in ids
        ]
        orphans = {
            assignment.task: reason
            for assignment in missing
            if (reason := self._explain_orphan(assignment, answer.ended.get(assignment.task)))
        }
        changes |= {
            "assignments": [*listed, *(assignment for assignment in missing if assignment.task in orphans)],
            "orphans": orphans,
        }

        if any(getattr(state, name) != value for name, value in changes.items()):
            save_state(self._host.data, self._host.secrets.cipher, msgspec.structs.replace(state, **changes))
            for name, value in changes.items():
                setattr(state, name, value)
            self._round_due.set()

    def _explain_orphan(self, assignment: Assignment, ending: str | None) -> str:
        """Say why the site keeps a task that the main mesh does not list; "" if it can be removed."""
        local = self._state.tasks.get(assignment.task)
        name = derive_local_name(assignment)
        if local is None:
            return ""

        discard = f"To discard the task instead, run `collect task delete {name} --tenant upstream` at the site"
        # The main mesh gives no reason, so it may have lost the task instead of ending it.
        if ending not in _ENDED:
            return f"{_UNKNOWN.format(name=name)}. {discard}"

        task = self._tasks.tasks.get(local.id)
        records = self.forwarder.count_undelivered(assignment.task)
        if records or (task and task.dead_letters):
            counts = {"undelivered row": records, "dead letter": task and task.dead_letters}
            kept = " and ".join(format_count(count, noun) for noun, count in counts.items() if count)
            has_slot = task and task.changes and task.changes.slot
            risk = ". Until then, its replication slot makes the log of the source grow" if has_slot else ""
            return f"{_ENDED[ending].format(name=name, kept=kept)}. {discard}{risk}"

        # The task goes only after it has stopped as an orphan, and the open buffer shows that nothing is left.
        is_stopped = task is not None and local.paused and task.state not in ("pending", "scheduled", "running")
        can_remove = is_stopped and records is not None and assignment.task in self._state.orphans
        return "" if can_remove else _STOPPING

    # ---- what the site's owner sees

    def _list_shared_warnings(self) -> Iterator[str]:
        """List the warnings that the main mesh sees too."""
        if self._round_error:
            yield f"the tasks of the main mesh cannot be applied: {self._round_error}"
        if abs(error := self._clock_error) > MAX_CLOCK_ERROR:
            how = f"{format_duration(round(abs(error) / 60) * 60)} {'ahead of' if error > 0 else 'behind'}"
            yield f"the clock of the site is {how} the main mesh, so its schedules run at the wrong times; correct it"
        if any((task.backlog.current_at or 0) > time.time() + MAX_CLOCK_ERROR for task in self._report.tasks):
            effect = "so a schedule waits until its last run is in the past; until then, use `collect run`"
            yield f"the clock of the site was set back, {effect}"
        yield from (reason for reason in self._state.orphans.values() if reason != _STOPPING)
        yield from self._tasks.leftovers.values()

    def list_warnings(self) -> Iterator[str]:
        """List what the owner of the site should know: about the link, the buffer, and each assigned task."""
        state = self._state
        if self._token_error:
            yield f"the main mesh refuses the token of --upstream: {self._token_error}"
        if state.halted:
            yield f"the main mesh refuses this site, so it has stopped collecting; its buffer is kept: {state.halted}"
        elif self._outage not in ("", self._token_error) and read_boottime() - self._answered_at > OUTAGE_SECONDS:
            yield f"this site has no link to the main mesh; it collects into its buffer meanwhile: {self._outage}"
        if self.is_buffer_full:
            remedy = "restore the delivery to the main mesh, or raise upstream.buffer_size"
            yield f"the buffer of this site is full, so collection waits and nothing is dropped; {remedy}"
        yield from self._list_shared_warnings()

        for task in self._tasks.tasks.values():
            if risk := self._log_risks.get(task.id):
                yield f"the task {task.name} does not collect, and {risk}"
        names = {assignment.task: assignment.name or assignment.task for assignment in state.assignments}
        for report in self._report.tasks:
            name = names.get(report.task, report.task)
            if report.state == "refused":
                yield f"this site does not run the task {name} of the main mesh: {report.error}"
            for table in report.backlog.stopped:
                yield f"the main mesh cannot store the table {table} of the task {name}; see `collect show` there"
            if report.backlog.blocked:
                yield f"the task {name} cannot deliver to the main mesh: {report.backlog.error}"


def decode_answer(body: bytes) -> SyncAnswer:
    """Decode the answer to a report. Raises DecodeError, also if the site could not store it and read it again."""
    try:
        answer = msgspec.json.decode(body, type=SyncAnswer)
        msgspec.msgpack.encode(answer)
    except (RecursionError, OverflowError, UnicodeError) as error:
        raise msgspec.DecodeError(str(error)) from None
    level: list[Any] = [assignment.spec for assignment in answer.assignments or ()]
    for _ in range(MAX_DEPTH):
        level = [
            item
            for container in level
            if isinstance(container, dict | list)
            for item in (container.values() if isinstance(container, dict) else container)
        ]
    if level:
        raise msgspec.DecodeError(f"a task is nested more than {MAX_DEPTH} levels deep")
    return answer


def _summarize_report(report: TaskReport) -> object:
    """Return the parts of a report whose change is sent at once. The start and the end of each run are not."""
    backlog = report.backlog
    state = "scheduled" if report.state == "running" else report.state
    delivery = (backlog.code, backlog.blocked, backlog.notice_at, backlog.delivered_at is None, backlog.mask_keys)
    problems = (len(report.warnings), bool(report.dead_letters), *backlog.stopped, *report.stopped)
    return report.task, state, report.last_run, report.code, problems, delivery
