"""A node that serves only the process it runs in. It has the usual core and workers, but opens no socket.

The services of a mesh import the HTTP server, which takes longer than a small copy. So this node writes its one task
itself, and starts those services only when a plugin asks for a cache, a setting or a shared limit.
"""

import asyncio
import sys
import uuid
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, cast

import msgspec
from msgspec.structs import replace

from collect_node._data.ordering import advance_cursor
from collect_node._plugin.bookmarks import LAST_RESULTS_HINT
from collect_node._plugin.faults import WAITING
from collect_node._plugin.final_state import read_final_state
from gossip.member import Member, MemberState
from node.base.calls import handles
from node.base.clock import read_boottime
from node.base.data_directory import DataDirectory
from node.base.problems import Refused
from node.commands.copy.files import shorten_paths
from node.config.config import Config
from node.core import user_facts
from node.core.protocol.effects import Notice
from node.core.protocol.jobs import ACCEPT_NEW_HINT, PRIVATE_MESH_ID, BookmarkDraft, Job, JobKey, JobKind, JobReport
from node.core.protocol.run_policy import COPY_POLICY
from node.core.scheduling.past import hash_request
from node.core.task_view import TaskReader
from node.execution.host.job_calls import JobCall
from node.execution.host.job_info import decode_job_spec
from node.execution.host.notices import LOGGED_EVENT, WAIT_EVENT
from node.execution.host.plugin_calls import CheckRunReading, RaiseAlert
from node.execution.host.roots import build_roots
from node.execution.host.rotation import ROTATION_EVENT
from node.execution.jobs.inspection import InspectedStream
from node.execution.jobs.planning import continues_stream
from node.execution.jobs.saved_logs import SavedLog
from node.execution.jobs.small_streams import GROUP_EVENT
from node.execution.jobs.trial_job import build_trial_job
from node.execution.pipeline.bookmarks import select_names
from node.mesh.membership.bootstrap import StartDecision
from node.runtime.task_logs import TaskLogs
from node.security.keyring import KeyRing
from node.service import BackgroundTasks, Service, ServiceHost, make_services
from node.services.tasks.hosts.roots import TaskRoots
from node.services.tasks.storage.dead_letters import LetterWrites
from node.services.tasks.storage.gaps import GapWrites
from node.services.tasks.storage.store import TaskStore
from node.spec.check import CheckedSpec
from node.spec.kept_history import dismiss_history
from node.startup.local_node import LocalNode
from plugins.catalog.registry import Registry
from plugins.shared.network.net import NetworkRules
from plugins.shared.network.policy import CALLER_POLICY
from state import merge
from state.commands import Command
from state.facts import BoundNames, PrunedRunsSummary, merge_fields, split_shard_key

if TYPE_CHECKING:
    from node.mesh.membership.membership import Membership

INSPECT_TIMEOUT = 900.0
"""Seconds. The plugins have their own, shorter timeouts."""
ATTEMPTS = COPY_POLICY.default_attempts


class AlertCollector(Service):
    """Keeps the alerts that plugins raise, for the summary of the command. Prints at once what they wait for."""

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self.texts: list[str] = []
        self._awaited = ""

    @handles
    async def _keep_alert(self, call: RaiseAlert) -> None:
        if call.end == "now":
            self.texts = [text for text in self.texts if text != call.text]
        elif call.fault.cause != WAITING:
            self.texts.append(call.text)
        elif call.text != self._awaited:
            self._awaited = call.text
            print(shorten_paths(call.text), file=sys.stderr, flush=True)


class RunService(Service):
    """Answers the calls that any run may make: it stores dead letters, and says whether the run is still reading."""

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._store = TaskStore(host)
        self.parts = (LetterWrites(host, self._store), GapWrites(host, self._store))

    @handles
    async def _check_run_is_reading(self, call: CheckRunReading) -> bool:
        return self._store.open_task(call.task).is_run_reading(call.run)


class GroupCounts(TaskLogs):
    """Keeps the number of small tables, and of their rows, that the plan of the current run has copied.

    Also prints what has become of a rotated token, and why a list waits.
    """

    tables = 0
    rows = 0
    _has_reported_wait = False

    def log_event(self, event: str, /, **fields: Any) -> None:
        if event == GROUP_EVENT:
            self.tables = int(fields["tables"])
            self.rows = int(fields["rows"])
        elif event == ROTATION_EVENT:
            print(fields["text"], file=sys.stderr, flush=True)
        elif event == LOGGED_EVENT:
            print(f"{fields['level']}: {fields['program']}: {fields['line']}", file=sys.stderr, flush=True)
        elif event == WAIT_EVENT and not self._has_reported_wait:  # each shard reports it
            self._has_reported_wait = True
            print(fields["text"], file=sys.stderr, flush=True)
        super().log_event(event, **fields)


class JobOptions(msgspec.Struct):
    """What one call of a command adds to each job of its task. Unlike a command in the task's history, it then ends.

    Attributes:
        bookmarks: The drafts of the bookmarks that the runs leave in the sink, by the name of their stream.
        full_refresh: The targets start over.
        targets: The targets to which `full_refresh` applies. It applies to all if this is empty.
        reload: The targets read all rows again.
        accepts_new_columns: Each target copies the columns that it has held back, which a new state folder does not
            know.
        releases_history: The runs remove the rows that were kept despite `on_delete`; see `kept_history`.
        last_results: The value of `LAST_RESULTS_HINT`.
        due_ms: The time for `{due}`; 0 if the task does not use that.
        due_schedule: The schedule to which that time belongs, if any.

    """

    bookmarks: dict[str, BookmarkDraft] = {}
    full_refresh: bool = False
    targets: Sequence[str] = ()
    reload: bool = False
    accepts_new_columns: bool = False
    releases_history: bool = False
    last_results: dict[str, tuple[float, object]] = {}
    due_ms: int = 0
    due_schedule: str = ""


class PrivateNode(LocalNode):
    """Holds one task, and runs nothing before `start_scheduling`. `key`: the Idempotency-Key of the task's submit.

    `changed` is set when the state of the task changes.
    """

    worker_registry = "plugins.caller.registry:build_registry"

    def __init__(self, config: Config, registry: Registry, task: CheckedSpec, key: str) -> None:
        super().__init__(config, services=(AlertCollector, RunService))
        self.groups = GroupCounts()
        self.task_logs = self.groups
        self._registry = registry
        self._task = task
        self._key = key
        self.request = hash_request(PRIVATE_MESH_ID, key)
        self.changed = asyncio.Event()
        self.job_options = JobOptions()
        self.saved_log: SavedLog | None = None
        """The task takes the place of the one that has left this. So it gets the same replication slot."""

    async def _start_parts(self, stack: AsyncExitStack) -> StartDecision:
        self._data = DataDirectory(self.config.node.data_dir)
        stack.callback(self._data.close)
        start = await self._found_or_join_mesh()
        self._roots = build_roots(self.config)
        self._rules = NetworkRules(**msgspec.structs.asdict(self.config.network), policy=CALLER_POLICY)

        self._open_storage(start)
        self.core.scheduler.mesh_id = PRIVATE_MESH_ID
        self.core.scheduler.is_command = True
        self.core.scheduler.default_attempts = ATTEMPTS
        self.url = ""
        self._runner = await self._start_runner(stack)
        self._runner.complete_job = self._apply_job_options
        self.health = self._create_health()
        self._ring = KeyRing(start.cluster, self._data.path)
        self.membership = cast("Membership", None)  # only calls from other nodes and HTTP routes use it

        self._announce_node()
        self._host = self._build_host(start, self._runner)
        make_services(self._services, self._host)
        self._store = TaskStore(self._host)
        self._background = BackgroundTasks()
        stack.push_async_callback(self._background.stop)
        stack.push_async_callback(self._drain_jobs)
        self._host.rpc.on_unknown_call = self._start_mesh_services

        (self._submission,) = user_facts.split_submit(
            [self._task.data], tenant=self._task.tenant, key=self._key, region=self.config.node.region,
            name=self._task.name, slots=self.core.config.slots,
        )  # fmt: skip
        self._task_id = self._submission.ids[0]
        return start

    async def _drain_jobs(self) -> None:
        """End the jobs while the core still takes their reports, so that the summary counts their last commits."""
        await self._runner.close()
        await asyncio.sleep(0)  # the driver passes reports on at the end of a turn of the loop

    def _start_mesh_services(self) -> None:
        """Start the services that few copies need, unless they are running."""
        from node.services.cache.service import CacheService
        from node.services.resources.service import ResourceService
        from node.services.settings.service import SettingService

        if len(self._host.services) == len(self._services):
            make_services((SettingService, ResourceService, CacheService), self._host)
            for service in self._host.services[len(self._services) :]:
                self._background.spawn_task(service.run())

    def _announce_node(self) -> None:
        """Tell the core about its only member, as gossip would."""
        meta = self.health.build_gossip_meta()
        member = Member(self.me, self._boot, 0, MemberState.ALIVE, "", meta, read_boottime())
        self.driver.update_members({self.me: member})
        self.health.broadcast_node_info()

    def _on_notice(self, notice: Notice) -> None:  # noqa: ARG002 -- the task is read again
        self.changed.set()

    @property
    def alerts(self) -> list[str]:
        return cast("AlertCollector", self._host.services[0]).texts

    def keep_bookmarks(self, streams: Sequence[InspectedStream]) -> None:
        """Let the runs leave a bookmark for each of these streams that can have one."""
        if drafts := {stream.name: stream.draft for stream in streams if stream.draft}:
            self.job_options.bookmarks = drafts

    def _apply_job_options(self, job: Job) -> Job:
        """Return a job of the task with the options of this call, which the task's history does not know."""
        options = self.job_options
        if options.due_ms:
            job = replace(job, due_ms=options.due_ms, due_schedule=options.due_schedule)
        if options.bookmarks:
            job = _attach_drafts(job, options.bookmarks, self.open_task())

        if options.full_refresh and options.targets:
            job = replace(job, target_resets=dict.fromkeys(options.targets, 1))
        elif options.full_refresh:
            job = replace(job, stream_resets={"*": 1})
        if options.reload:
            job = replace(job, reload=1)

        if options.last_results:
            job = replace(job, hints={**job.hints, LAST_RESULTS_HINT: options.last_results})
        if options.accepts_new_columns:
            job = replace(job, hints={**job.hints, ACCEPT_NEW_HINT: True})
        if options.releases_history:
            spec = dismiss_history(decode_job_spec(job.spec))
            job = replace(job, spec=msgspec.json.encode(spec, order="deterministic"))
        return job

    def start_scheduling(self) -> None:
        self.health.synced = True
        self._announce_node()

    def find_task(self) -> TaskReader | None:
        try:
            return self.open_task()
        except Refused:
            return None

    def open_task(self) -> TaskReader:
        return self._store.open_task(self._task_id)

    async def run_call(self, call: JobCall[object]) -> JobReport:
        """Run the job in a worker. A later run then finds that worker with its plugins loaded."""
        trial = build_trial_job(self._task.data, due_ms=self.job_options.due_ms)
        job = replace(trial, key=JobKey(self._task_id, uuid.uuid4().hex, call.kind))
        return await self._runner.run_in_worker(call.to_job(job), INSPECT_TIMEOUT)

    async def submit_task(self) -> None:
        """Create the task, which asks for its first run. Raises Refused."""
        task = self._task
        if task.spec.limits.rate_key:
            self._start_mesh_services()
        for service in self._host.services:
            for check in service.checks:
                await check(task.tenant, [task.data])
        self.health.require_disk_room()
        roots = TaskRoots(self._registry, self.health).find_used_roots([task])
        saved = self.saved_log
        created_ms = saved.identity.created_ms if saved else self._store.read_creation_time(task.tenant)
        await self._write_submit(self._submission, roots, created_ms)

    async def add_checkpoint_key(self) -> bool:
        """Give the task a key if it has none. Its Idempotency-Key follows from the command, so it is no secret.

        Returns whether the task had none.
        """
        if (reader := self.find_task()) is None or reader.submission.checkpoint_key:
            return False
        self.driver.compactor.restore_submission(self._submission.slot, self._submission.id)  # it may be archived
        submission_facts = reader.submission
        submission = replace(self._submission, specs=[reader.raw_spec], content=submission_facts.content)
        await self._write_submit(submission, submission_facts.roots, submission_facts.created_ms)
        return True

    async def _write_submit(self, submission: user_facts.Submission, roots: Mapping[str, str], created_ms: int) -> None:
        origin = user_facts.SubmitOrigin(
            node=self.me,
            writer=self.core.writer,
            roots=roots,
            slots=self.core.config.slots,
            checkpoint_key=(self.saved_log and self.saved_log.key)
            or self._ring.current.derive_checkpoint_key(submission.id),
        )
        facts = user_facts.build_submit_facts(
            submission, origin, tenant=self._task.tenant, key=self._key, now_ms=created_ms
        )
        await self._store.write_facts(submission.slot, facts, durability=1)

    async def write_commands(self, commands: Sequence[Command], restored: PrunedRunsSummary | None = None) -> None:
        """Store the commands together, so that a crash leaves all of them or none. Raises Refused."""
        task = self.open_task().id
        self.health.require_disk_room()
        self.driver.compactor.restore_submission(task.slot, task.submission)
        facts = self._store.build_facts(
            task, list(commands), uuid.uuid4().hex, restored, after=self.saved_log.revision if self.saved_log else 0
        )
        await self._store.write_facts(task.slot, facts, durability=1)

    async def close(self) -> None:
        """Let the running shards commit, then stop the workers."""
        await self._exit_stack.aclose()


def _count_run_letters(job: Job, stream: str, reader: TaskReader) -> int:
    """Count the dead letters of a stream in the job's run, and in the runs that it retries."""
    ids = set[str]()
    for name, run in reader.facts.runs.items():
        fact = merge.pick_run_fact(run.facts) if run.letters else None
        if fact and (fact.origin or name) == job.sink_run:
            ids.update(letter.id for letter in run.letters.values() if split_shard_key(letter.shard)[0] == stream)
    return len(ids)


def _attach_drafts(job: Job, drafts: Mapping[str, BookmarkDraft], reader: TaskReader) -> Job:
    """Return the job with the drafts of the bookmarks that it stores in the sink when it publishes.

    A bookmark holds the cursor and the source's state (`notes`), so that a call without a state folder can continue.
    A "publish" job has read nothing itself, so its draft is completed with what the plan and the shards have found.
    `drafts`: by the name of the stream, which is "" if the task has only one.
    """
    name = job.stream.name if job.stream else ""
    run = reader.live_run
    # A bookmark counts the rejected rows, which only the ledger knows. A solo job runs and publishes the only shard.
    if job.key.kind in (JobKind.SOLO, JobKind.PUBLISH) and name in drafts:
        letters = _count_run_letters(job, name, reader)
        if letters:
            drafts = {**drafts, name: replace(drafts[name], run_letters=letters)}
    # Any other job publishes only rows that it has read itself, so it knows their cursor. Each "publish" has `results`.
    if job.key.kind != JobKind.PUBLISH or job.results is None:
        return replace(job, bookmarks={**drafts})
    if run is None or name not in drafts:  # the run is no longer open, or this stream can have no bookmark
        return job

    # Several streams have a plan and a cursor each. A single stream has those of the run.
    if streams := run.stream_runs:
        cursor = streams.compute_cursor(name)
        planned = streams.plans[name]
        state = (streams.states or {}).get(name)
        # The state of earlier runs is dropped if the stream is read from its beginning, as in a refresh or a reload.
        notes = (state.source_state if state and continues_stream(planned, state) else {}) | planned.source_state
        for shard in streams.list_reading_shards(name):
            notes |= read_final_state(shard.position)
        # Without a cursor column, the cursor is the position of the stream's shard, which has none if it has committed
        # nothing. The cursor from before the run then stays. For a stream that is copied in full, that is None too.
        if cursor is None:
            cursor = planned.cursor
    else:
        cursor = advance_cursor(job.cursor, (shard.max_cursor for shard in run.shards.values()))
        plan = merge.pick_plan(reader.facts.runs[run.name])
        notes = merge.merge_source_state(reader.facts, run.generation, reader.desired.cursor_revision)
        if plan:
            notes |= plan.notes

    totals = streams.sum_totals(name) if streams else run.shards.sum_totals()
    return replace(
        # `related`: the jobs of the streams that are published together with this one. Each has its own bookmark.
        job.with_related(_attach_drafts(other, drafts, reader) for other in job.results.related),
        bookmarks={name: replace(drafts[name], cursor=cursor, notes=notes)},
        run_names=select_names((run.bound_names or BoundNames()).add(totals.names), name),
        known=merge_fields(job.known, totals.fields),
    )
