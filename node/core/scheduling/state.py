"""What the parts of a steward share: its slots, live tasks, timers, and the facts to write."""

import heapq
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count
from types import MappingProxyType

from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from collect_node.schema.spec import DEFAULT_ATTEMPTS, PluginTable, Retry
from gossip.identity import NodeId
from node.core.protocol.effects import Effect, Notice
from node.core.protocol.run_policy import COPY_POLICY, TASK_POLICY, RunPolicy
from node.core.scheduling.eligibility import NodeInfoTable
from node.core.scheduling.queue import Backlog, BacklogItem, BulkGroup
from node.core.scheduling.suspensions import Suspension
from node.core.scheduling.task import LiveTask, LiveTaskIndex, TaskKey
from node.spec.rules import MIN_PAUSE_REPLICAS
from sharding.ids import TaskId, format_task_ids
from sharding.ownership import Ownership, Token, next_token
from state import facts as model
from state.entries import SubmissionFacts
from state.facts import FIRST_RUN, CommandFact, Fact, FactKind
from state.merge import DesiredState, RunRequest, merge_commands
from state.replication.lag import CatchUpTracker
from state.replication.replicator import Replicator

KEEP_RUNS = 200
"""Runs that are kept per task. Each takes about 1 kB of memory once it is packed."""
MAX_DECODED_SUBMISSIONS = 64
"""Waiting submissions whose specs stay decoded. That saves a microsecond for each task, but doubles its memory."""
MAX_SINGLE_NOTICES = 16
"""If more small tasks than this end together, one notice lists them all, instead of one notice for each."""


class SchedulerState:
    """The state that the parts of one `Steward` share.

    Attributes:
        now: Seconds on the boot-time clock.
        wall_ms: Milliseconds since the epoch.
        owned_slots: The slots that this node stewards, with the tokens of its claims (None until the first lease).
        has_all: `has_all(slot, node)` tells whether that replica has all data that this node has of a slot. Asked
            when this node is no longer a replica itself.
        is_region_empty: Tells whether no node of a slot's home region votes on its lease any more.

    """

    is_command = False
    """Whether this is the private node of a command such as `collect copy`. It selects the `run_policy`."""
    paused_tenants: Mapping[str, str] = MappingProxyType({})
    """Tenant -> who has paused it. Change it with `Core.set_paused_tenants`."""
    list_tenant_pauses: Callable[[str], Sequence[Suspension]] | None = None
    """Lists the ended pauses of a tenant that the history of the mesh's settings still has. The node sets it."""
    count_voters: Callable[[str], int]
    """Counts the nodes that vote on the majority lease of a slot in a region. `Core` sets it."""
    request_upstream: Callable[[TaskKey], None] | None = None
    """Asks the node to set `LiveTask.upstream` of a task that has begun to wait for its upstream tasks."""

    def __init__(
        self,
        replicator: Replicator,
        ownership: Ownership,
        *,
        boot: int,
        region: str,
        rng: random.Random,
        owned_slots: dict[int, Token | None],
        has_all: Callable[[int, NodeId], bool],
        is_region_empty: Callable[[int], bool],
    ) -> None:
        self.replicator = replicator
        self.ownership = ownership
        self.me = ownership.me
        self.boot = boot
        self.region = region
        self.rng = rng
        self.writer = replicator.writer
        self.has_all = has_all
        self.is_region_empty = is_region_empty
        self.owned_slots = owned_slots
        self.catch_up = CatchUpTracker(replicator.synced)
        self.node_info = NodeInfoTable()
        self.now = 0.0
        self.wall_ms = 0

        self.reads_offsets: Callable[[str], bool] = lambda _: False
        """Tells whether the source with this name `ReadsOffsets`."""
        self.writes_log: Callable[[Sequence[PluginTable]], bool] = lambda _: False
        """Tells whether one of these sinks `is_log`, or is a list or a stream of Redis."""
        self.mesh_id = ""
        """The id of this mesh, which tells its submits from another mesh's submits with the same Idempotency-Key."""
        self.keep_runs = KEEP_RUNS
        self.default_retry = Retry()
        """The retry policy for tasks that have none of their own."""
        self.default_attempts = DEFAULT_ATTEMPTS
        """The number of attempts for a retry policy that does not set `attempts`."""

        self.unsaved: dict[tuple[int, str], int] = {}
        """(slot, submission) -> the log write that makes the newest request of a user about this submission durable
        here.
        """
        self._released_slots: set[int] = set()
        self.closing_slots: dict[int, float] = {}
        """Slot -> until when none of its shards is leased, because the slot is about to be handed over."""

        self.tasks = LiveTaskIndex()
        self.dependents: set[TaskKey] = set()
        """The live tasks that have `after`. It may still include tasks that are no longer live."""
        self.batch_dependents: set[TaskKey] = set()
        """The live tasks that wait for a task batch with `after_batch`, and some that are no longer live."""
        self.site_tasks: set[TaskKey] = set()
        """The tasks with `sites` that may have changed. The service that announces them empties it."""
        self.bulk: dict[tuple[int, str], list[BulkGroup]] = {}
        self.backlog = Backlog()

        self.effects: list[Effect] = []
        self.unrecorded: dict[TaskKey, LiveTask] = {}
        """Tasks whose run has something to record."""
        self.rates_changed: dict[TaskKey, LiveTask] = {}
        """Tasks whose rate must be divided among the shards again."""
        self._facts: dict[int, list[tuple[str | None, str, Fact]]] = {}
        self._timers: list[tuple[float, int, TaskKey]] = []
        self.woken: deque[LiveTask] = deque()
        """The tasks that wait for the steward to look at them, in their order."""
        self.next_serial = count(1).__next__
        """Returns a number that this writer has not used yet. It makes the key of an immutable fact unique."""

    def iter_backlog_items(self) -> Iterator[BacklogItem]:
        """Iterate over every `LiveTask` and `BulkGroup` of this steward, whether it is queued or not."""
        return chain(self.tasks.values(), *self.bulk.values())

    def is_stewarded(self, item: BacklogItem) -> bool:
        """Check that the item has neither ended nor moved to another steward."""
        if isinstance(item, BulkGroup):
            return item in self.bulk.get((item.slot, item.submission), ())
        return isinstance(item, LiveTask) and self.tasks.get(item.id) is item

    def compute_desired_state(self, tenant: str, commands: Iterable[CommandFact]) -> DesiredState:
        """Merge the commands of a task with the pause of its tenant."""
        return merge_commands(commands).apply_tenant_pause(is_tenant_paused=tenant in self.paused_tenants)

    def get_node_name(self, node: NodeId) -> str:
        """Return the name of a node, or its id if the node has not introduced itself yet."""
        info = self.node_info.get(node)
        return info.name if info else node

    def build_takeover(self, node: NodeId, former: NodeId, *, is_steward: bool = False) -> model.Takeover:
        """Build the record that `node` continues a run in place of `former` from now on."""
        members = self.ownership.members
        name, former_name = (members[each].meta.name if each in members else each for each in (node, former))
        return model.Takeover(self.wall_ms, name, former_name, is_steward)

    def trim_spec_cache(self, slot: int) -> None:
        """Drop the decoded specs of the slot if many submissions wait."""
        if len(self.bulk) > MAX_DECODED_SUBMISSIONS:
            self.replicator.ensure_ledger(slot).clear_spec_cache()

    def has_work(self, slot: int) -> bool:
        """Check whether this steward holds any task of the slot, as a `LiveTask` or in a `BulkGroup`."""
        return any(
            (slot, name) in self.bulk or any((slot, name, index) in self.tasks for index in submission.tasks)
            for name, submission in self.replicator.ensure_ledger(slot).submissions.items()
        )

    def collect_live_indices(self, slot: int, submission: str) -> BitMap:
        """Return the indices of a submission's tasks that have a `LiveTask` here, and so are in no `BulkGroup`."""
        return BitMap(key[2] for key in self.tasks.list_slot_keys(slot) if key[1] == submission)

    def collect_unsettled_indices(self, slot: int, submission: str) -> BitMap:
        """Return the tasks in a submission's `BulkGroup`s that have a lease, or whose success has yet to be written."""
        unsettled = BitMap()
        for group in self.bulk.get((slot, submission), ()):
            unsettled.update(group.leased, group.collect_unrecorded_indices())
        return unsettled

    def is_awaiting_disk(self, slot: int, submission: str) -> bool:
        """Check whether a submission is not durable yet. The steward takes it up only then."""
        return (slot, submission) in self.unsaved

    def is_slot_closing(self, slot: int) -> bool:
        """Check whether the jobs of the slot are being stopped for a handover."""
        return slot in self.closing_slots and self.now < self.closing_slots[slot]

    def can_take_over_slot(self, slot: int, node: NodeId) -> bool:
        """Check whether the replica has enough of the slot's data to steward it."""
        if self.me in self.ownership.placement.get_replicas(slot):
            return node in self.replicator.synced
        return self.has_all(slot, node)

    def find_next_run(self, task: LiveTask) -> RunRequest | None:
        """Return the run of the task that may start here now, or None.

        The end of the previous run must be in the ledger first, because the new run starts from the cursor, the
        coverage and the dead letters that it has left. A paused task starts a run only to end it, if the run was
        cancelled.
        """
        if (task.id.slot, task.id.submission) in self.unsaved or task.run is not None or task.has_unrecorded_end:
            return None
        request = task.find_next_request() if self.can_run_in_region(task) else None
        if request is None or task.is_awaiting_command(request):
            return None
        if task.awaits_start_time(request, self.wall_ms) or task.awaits_batch(request):
            return None
        if task.desired.paused and not task.is_cancelled(request):
            return None
        return request

    def can_run_in_region(self, task: LiveTask) -> bool:
        """Check whether a steward in this node's region may run the task.

        It may if that is its home region. A steward in another region has taken over from a dead home region, and may
        run the task unless `placement.region` pins it to its home. If that names a third region, the steward leases the
        jobs to the nodes there. A task with `on_partition = "pause"` also waits until the home region has no voters
        left, because this node cannot tell a dead region from an unreachable one.
        """
        if task.id.region == self.region:
            return True
        if task.effective.spec.placement.region == task.id.region:
            return False
        return not task.waits_for_home_region or self.is_region_empty(task.id.slot)

    def has_majority_vote(self, region: str) -> bool:
        """Check whether this is the node's own region, and one side of a partition can have most of its voters."""
        return region == self.region and self.count_voters(region) >= MIN_PAUSE_REPLICAS

    def ensure_claim(self, slot: int) -> Token:
        """Return the token under which this node leases the slot's jobs.

        On first use, this queues the fact by which the node claims to be the slot's steward, unless the ledger has it.
        """
        token = self.owned_slots[slot]
        if token is None:
            claim = self.replicator.ensure_ledger(slot).get_claim()
            ours = claim[1:] == (self.me, self.boot) and slot not in self._released_slots
            token = claim if ours else next_token(claim, self.me, self.boot)
            self._released_slots.discard(slot)
            if token != claim:
                self.queue_fact(
                    slot, None, model.make_fact_key(FactKind.CLAIM, self.writer), model.StewardClaim(token[0])
                )
            self.owned_slots[slot] = token
        return token

    def is_claim_superseded(self, slot: int) -> bool:
        """Check whether the ledger has a claim to steward the slot with a larger token than this node's."""
        own_token = self.owned_slots[slot]
        return own_token is not None and own_token < self.replicator.ensure_ledger(slot).get_claim()

    def release_slot(self, slot: int) -> None:
        """Stop stewarding the slot. The next steward needs a newer token, even if it is this node again: jobs
        leased under the old token may keep running, and their reports go unrecorded.
        """
        del self.owned_slots[slot]
        self.closing_slots.pop(slot, None)
        self._released_slots.add(slot)

    def queue_fact(self, slot: int, submission: str | None, key: str, fact: Fact) -> None:
        """Write the fact with the next flush."""
        self._facts.setdefault(slot, []).append((submission, key, fact))

    def queue_run_fact(self, task: LiveTask, kind: str, run: str, fact: Fact, *, numbered: bool = False) -> None:
        slot, submission, index = task.id
        serial = [self.next_serial()] if numbered else []
        self.queue_fact(slot, submission, model.make_fact_key(kind, submission, index, run, self.writer, *serial), fact)

    def queue_plan(self, task: LiveTask, run: str, plan: model.RunPlan) -> None:
        slot, submission, index = task.id
        for key, fact in model.build_plan_facts(plan, submission, index, run, self.writer):
            self.queue_fact(slot, submission, key, fact)

    @property
    def run_policy(self) -> RunPolicy:
        """The `RunPolicy` of the jobs that this node leases."""
        return COPY_POLICY if self.is_command else TASK_POLICY

    @property
    def busy(self) -> bool:
        """Whether anything waits to be leased or written."""
        return bool(self.backlog.has_waiting or self.unrecorded or self._facts)

    def flush_facts(self) -> dict[int, int]:
        """Pass the collected facts on to replication. Returns slot -> id of the write."""
        write_ids: dict[int, int] = {}
        while self._facts:
            facts = self._facts
            self._facts = {}
            for slot, items in facts.items():
                write_ids[slot] = self.replicator.write(slot, items, self.now)
        return write_ids

    def schedule_wakeup(self, task: LiveTask, wake_at: float) -> None:
        """Look at the task again at the time `wake_at`."""
        if not task.wake_at or wake_at < task.wake_at:
            task.wake_at = wake_at
            heapq.heappush(self._timers, (wake_at, self.next_serial(), task.id))

    def wake_due_tasks(self) -> None:
        """Add the tasks whose wakeup time has come to `woken`, the queue of tasks that the steward has to look at.

        Tasks with a higher priority are added first. Among those with the same priority, tasks with a deadline come
        first.
        """
        due_tasks = []
        while self._timers and self._timers[0][0] <= self.now:
            due_at, _, key = heapq.heappop(self._timers)
            task = self.tasks.get(key)
            if task is not None and task.wake_at <= due_at:
                task.wake_at = 0.0
                due_tasks.append(task)

        due_tasks.sort(key=lambda task: (-task.priority, task.effective.spec.expect.deadline is None))
        for task in due_tasks:
            self.wake_task(task, since_ms=self.wall_ms)

    def wake_task(self, task: LiveTask, *, since_ms: int) -> None:
        """Add the task to `woken`, unless it is there already. It counts as waiting from `since_ms`."""
        if not task.woken_ms:
            task.woken_ms = since_ms
            self.woken.append(task)

    def emit_notice(self, task: LiveTask, state: str, *, fault: Fault | None = None, **data: object) -> None:
        """Report a task's new state as an event. If `fault` is given, the event names the host of that error."""
        fields = {"task": str(task.id), **_identify_tasks(task.submission, data.get("run")), "state": state, **data}
        if fault and fault.host:
            fields["host"] = fault.host
        self.effects.append(Notice("task", fields))

    def emit_bulk_notice(
        self, slot: int, name: str, ended: BitMap, state: str, *, fault: Fault | None = None, **data: object
    ) -> None:
        """Report that these tasks of a submission's `BulkGroup`s have ended: a few one by one, many in one event.

        That event has their `indices` as a bitmap, which `expand_task_ids` turns into ids only if somebody listens.
        """
        submission = self.replicator.ensure_ledger(slot).submissions.get(name)
        if submission is None or not ended:
            return

        fields = {**_identify_tasks(submission, FIRST_RUN), "state": state, "run": FIRST_RUN, **data}
        if fault and fault.host:
            fields["host"] = fault.host
        if len(ended) <= MAX_SINGLE_NOTICES:
            for task in format_task_ids(slot, name, ended):
                self.effects.append(Notice("task", {"task": task, **fields}))
        else:
            tasks = {
                "first": str(TaskId(slot, name, ended[0])),
                "tasks": len(ended),
                "indices": ended.serialize().hex(),
            }
            self.effects.append(Notice("batch", tasks | fields))

    def find_bulk_group(self, task: TaskId) -> BulkGroup | None:
        """Return the bulk group in which the task is leased, if any."""
        for group in self.bulk.get((task.slot, task.submission), ()):
            if task.task_index in group.leased:
                return group
        return None


def _identify_tasks(submission: SubmissionFacts, run: object) -> dict[str, object]:
    """Return the fields by which the receiver of an event recognises the tasks of a submission."""
    fields: dict[str, object] = {"tenant": submission.tenant, "name": submission.name}
    if submission.batch:
        fields["batch"] = submission.batch
    # Another message may have started a later run of a named task.
    if submission.message_id and (submission.name is None or run == FIRST_RUN):
        fields["message_id"] = submission.message_id
    return fields
