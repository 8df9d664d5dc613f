"""Decides what to do next for each slot and task that this node stewards, and hands slots over to other nodes."""

from collections.abc import Callable, Iterable

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.effects import Effect
from node.core.protocol.jobs import Report
from node.core.quorum.holder import SlotLeases
from node.core.scheduling.dead_letters import stored
from node.core.scheduling.executor import Executor
from node.core.scheduling.leasing import Leasing
from node.core.scheduling.pruning import summary_facts, surplus
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.results import Results, acknowledged
from node.core.scheduling.run import OPEN, LiveRun
from node.core.scheduling.run_start import opened, prepare
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, WorkKey
from node.spec.effective import Kind, bulk_kind, effective
from sharding.ids import TaskId, of_one_batch
from state import facts as model
from state import merge
from state.entries import Batch
from state.envelope import Writer
from state.facts import CommandFact, Part
from state.ledger import Change
from state.merge import Request
from state.replication.messages import Send
from state.summaries import is_past

MAX_HANDOVER = 256
"""Slots offered to one node at once."""
UNPARK_INTERVAL = 0.25
"""Seconds between attempts to lease work that no node could take. Shorter: more CPU if much work waits."""
UNPARK_EACH = 0.0001
"""That interval per parked item, while other nodes run bundles. The attempts then take about a fifth of the time."""
HANDOVER_INTERVAL = 1.0
ADOPT_AT_ONCE = 5000
"""Bulk tasks of new slots that are taken up between two ticks: about 20 ms. A node that took up a million at once would
answer nothing for seconds, and lose its slots as a result.
"""
KEEP_DECODED = 64
"""Waiting batches whose specs stay decoded. That saves a microsecond for each task, but doubles its memory."""
SINGLE = 20
"""A batch or a live task costs about as much as this many bulk tasks."""


class Steward:
    """`sharded(name)`: whether this source plugin splits its runs into shards."""

    def __init__(
        self,
        table: SchedulerState,
        *,
        sharded: Callable[[str], bool],
        executor: Executor,
        slot_leases: SlotLeases,
    ) -> None:
        self.table = table
        self.leasing = Leasing(table, executor, slot_leases)
        self.results = Results(table)
        self._sharded = sharded
        self._dirty_slots: set[int] = set()
        self._fresh: set[tuple[int, str]] = set()
        self._touched: set[WorkKey] = set()
        self._adopted: dict[tuple[int, str], set[int]] = {}
        """(slot, batch) -> starts of the parts whose tasks were taken up already."""
        self._unadopted: dict[int, list[str]] = {}
        """New slot -> its batches that a later tick takes up, the next one last."""
        self._allowance = ADOPT_AT_ONCE
        self._recheck_all = False
        self._recheck_at = 0.0
        """When the slots of the nodes that died last can be taken over."""
        self._next_unpark = 0.0
        self._next_handover = 0.0

    # ---- what became known

    def changed(self, slot: int, changes: list[Change], author: Writer) -> None:
        """New facts of any author are in the ledger. The next `flush` deals with them."""
        for key, fact in changes:
            kind, _, rest = key.partition("|")
            batch = rest.partition("|")[0]
            if isinstance(fact, Part | CommandFact):
                self.table.unsaved[slot, batch] = self.table.replicator.barrier()
            if isinstance(fact, Part):
                self._fresh.add((slot, batch))
                if slot not in self.table.mine:
                    self._dirty_slots.add(slot)
            elif isinstance(fact, CommandFact):
                self._touched.update((slot, batch, index) for index in fact.indices)
            elif (
                author != self.table.writer or kind == "l"
            ):  # this node also writes dead letters outside the steward, on behalf of shards
                if kind == "e":
                    self._dirty_slots.add(slot)
                elif kind == "o":
                    self._fresh.add((slot, batch))
                    self._touched.update(live for live in self.table.tasks.of_slot(slot) if live[1] == batch)
                else:
                    self._touched.add((slot, batch, int(rest.split("|")[1])))

    def appended(self, write: int) -> None:
        """This log write is durable: start the work that waited for it."""
        saved: dict[int, set[str]] = {}
        for slot, batch in [at for at, number in self.table.unsaved.items() if number <= write]:
            del self.table.unsaved[slot, batch]
            self._fresh.add((slot, batch))
            saved.setdefault(slot, set()).add(batch)
        for slot, batches in saved.items():
            self._touched.update(key for key in self.table.tasks.of_slot(slot) if key[1] in batches)

    def members(self, gone: Iterable[NodeId]) -> None:
        """The members changed. `gone`: nodes that have died, left or been restarted."""
        self._recheck_all = True
        self._recheck_at = self.table.now + self.table.ownership.config.takeover_delay
        for node in gone:
            self.leasing.node_lost(node)

    def handover(self, slots: Iterable[int]) -> None:
        """The steward of these slots offers them to this node: claim them."""
        for slot in slots:
            ledger = self.table.replicator.ledger(slot)
            if slot not in self.table.mine and self.table.me in self.table.ownership.placement.owners(slot):
                claim = ledger.claim()
                token = (claim[0] + 1, self.table.me, self.table.boot)
                self.table.mine[slot] = token
                self.table.write(slot, None, model.key_of("e", self.table.writer), model.StewardClaim(token[0]))
                self._adopt_slot(slot)

    def reports(self, sender: NodeId, reports: list[Report]) -> None:
        for report in reports:
            self.results.report(sender, report)
        answer = acknowledged(sender, reports)
        if answer is not None:
            self.table.effects.append(answer)

    def succeeded(self, sender: NodeId, success: messages.Succeeded) -> None:
        """Members of a bundle have succeeded on another node. Parked work may wait for the room that it has now."""
        if of_one_batch([key.task for key in success.keys]):
            self.results.succeeded(sender, success)
            self.table.effects.append(Send(sender, messages.Acknowledged(success.keys)))
            self._next_unpark = min(self._next_unpark, self.table.now + UNPARK_EACH * self.table.backlog.parked)

    def settled(self, write_id: int, level: int) -> None:
        """A write is durable on `level` disks, or the disk was too slow for it (0). Continue runs whose plan is on
        disk.
        """
        if not level:
            self.results.wait_on(write_id)
            return
        for work in self.results.settled(write_id):
            run = work.run
            if run is None or run.phase != "wait" or is_past(work.facts.summaries, run.name):
                continue
            facts = work.facts.runs.get(run.name)
            plan = merge.plan_of(facts) if facts is not None else None
            assert plan is not None
            if run.shards:  # restored: this node has stewarded the run before
                run.phase = "shards"
            else:
                run.adopt_plan(plan.shards)
            run.advance()
            self._go_on(work)

    # ---- time

    def tick(self) -> None:
        table = self.table
        self._allowance = ADOPT_AT_ONCE
        if table.now >= self._next_unpark:
            self._next_unpark = table.now + UNPARK_INTERVAL
            self.leasing.keep()
            self.leasing.unpark()
            self.leasing.serve_starved()
        for work in table.due():
            self._go_on(work)
        if 0.0 < self._recheck_at <= table.now:
            self._recheck_at = 0.0
            self._recheck_all = True
        if table.now >= self._next_handover:
            self._next_handover = table.now + HANDOVER_INTERVAL
            self._recheck_all = True
            table.effects += returned(table)

    def flush(self) -> list[Effect]:
        """Deal with what has changed, lease what can be leased, and write what must be recorded."""
        for _ in range(3):  # facts that are written may cause more work; this ends after a few rounds
            if not (self._has_changes or self._recheck_all or self.results.due or self.table.busy):
                break
            self._apply_changes()
            self.leasing.pump()
            self.results.flush()
            self.results.flush_plans(self.table.flush_facts())
            ended, self.results.ended = self.results.ended, []
            for work in ended:  # the end is in the ledger now, so the next run can start from it
                self._prune(work)
                self._go_on(work)
            if not (ended or self._has_changes):
                break
        effects, self.table.effects = self.table.effects, []
        return effects

    @property
    def _has_changes(self) -> bool:
        adopts = self._unadopted and self._allowance > 0
        return bool(adopts or self._dirty_slots or self._fresh or self._touched or self.results.single_reports)

    def _apply_changes(self) -> None:
        if self._recheck_all:
            self._recheck_all = False
            self._dirty_slots.update(self.table.replicator.ledgers)
        slots, self._dirty_slots = self._dirty_slots, set()
        for slot in sorted(slots):
            self._recheck(slot)
        self._adopt_more()
        fresh, self._fresh = self._fresh, set()
        for slot, batch in sorted(fresh):
            if slot in self.table.mine:
                self._adopt_batch(slot, batch)
        touched, self._touched = self._touched, set()
        for key in sorted(touched):
            if self.results.hurry(key):
                self._touched.add(key)  # the task would run again, so wait until the ledger has its end
            elif key[0] in self.table.mine:
                self._refresh(key)
        single_reports, self.results.single_reports = self.results.single_reports, []
        for slot, batch, index, report, sender in single_reports:
            self._refresh((slot, batch, index))
            self.results.report(sender, report)

    # ---- slots

    def _recheck(self, slot: int) -> None:
        ledger = self.table.replicator.ledgers.get(slot)
        if ledger is None or not (ledger.batches or slot in self.table.mine):
            return
        mine = self.table.ownership.steward(slot, ledger.claim(), self.table.now) == self.table.me
        if mine and slot not in self.table.mine:
            self.table.mine[slot] = None
            self._adopt_slot(slot)
            taken = ledger.claim()[1] not in ("", self.table.me)
            if taken and (slot in self._unadopted or self.table.has_work(slot)):
                self.table.token(slot)  # at once, or the former steward gets it back on its return
        elif slot in self.table.mine and (not mine or self.table.overtaken(slot)):
            again = mine or self.table.ownership.outvotes(slot, ledger.claim()[1], self.table.now)
            self._release_slot(slot)
            if again:  # the node with the larger claim is gone, or was cut off: claim the slot again
                self.table.mine[slot] = None
                self.table.token(slot)
                self._adopt_slot(slot)

    def _adopt_slot(self, slot: int) -> None:
        self._unadopted[slot] = sorted(self.table.replicator.ledger(slot).batches, reverse=True)
        self._adopt_more()

    def _adopt_more(self) -> None:
        """Take up batches of new slots, as far as the allowance of this tick goes."""
        while self._unadopted and self._allowance > 0:
            slot, names = next(iter(self._unadopted.items()))
            if not names:
                del self._unadopted[slot]
            elif (name := names.pop()) in (batches := self.table.replicator.ledger(slot).batches):
                live = len(self.table.tasks)
                self._adopt_batch(slot, name)
                self._allowance -= len(batches[name].present) + SINGLE * (1 + len(self.table.tasks) - live)

    def _release_slot(self, slot: int) -> None:
        """Another node stewards the slot now. Take the leases back and forget its tasks."""
        for key in self.table.tasks.of_slot(slot):
            work = self.table.tasks.pop(key)
            self.leasing.revoke(work, drain=True)
            work.run = None
            self.table.backlog.remove(work)
        for batch in self.table.replicator.ledger(slot).batches:
            for group in self.table.bulk.pop((slot, batch), ()):
                self.leasing.revoke_bulk(group, self.table.mine[slot])
                self.table.backlog.remove(group)
            self._adopted.pop((slot, batch), None)
        self._unadopted.pop(slot, None)
        self.leasing.given_up(slot)
        self.table.leave(slot)

    def forget(self, slot: int, batches: Iterable[str]) -> None:
        """These batches have left memory, because they were archived or dropped."""
        names = set(batches)
        for key in [key for key in self.table.tasks.of_slot(slot) if key[1] in names]:
            work = self.table.tasks.pop(key)
            self.leasing.revoke(work, drain=False)
            work.run = None
            self.table.backlog.remove(work)
        for name in names:
            for group in self.table.bulk.pop((slot, name), ()):
                self.table.backlog.remove(group)
            self._adopted.pop((slot, name), None)
            self._fresh.discard((slot, name))
            self.table.unsaved.pop((slot, name), None)
        self._touched = {key for key in self._touched if key[0] != slot or key[1] not in names}

    def give_away(self) -> None:
        """This node leaves the mesh: offer all its slots to other nodes."""
        self.table.ownership.leaving = True
        self.table.effects += parting(self.table)

    # ---- tasks

    def _adopt_batch(self, slot: int, name: str) -> None:
        """Take up the unfinished tasks of a batch, once the batch is durable here."""
        ledger = self.table.replicator.ledger(slot)
        entry = ledger.batches[name]
        for group in self.table.bulk.get((slot, name), ()):
            group.drop_done(entry.done)  # even while another part of the batch is not durable
        if (slot, name) in self.table.unsaved:
            return
        kinds: dict[Kind, list[int]] = {}
        adopted = self._adopted.setdefault((slot, name), set())
        for start in sorted(entry.parts):
            if start in adopted:
                continue
            adopted.add(start)
            self._adopt_part(slot, name, start, kinds)
        if entry.rivals:  # another spec may count now
            for key in [key for key in self.table.tasks.of_slot(slot) if key[1] == name]:
                self._refresh(key)
        for kind, indices in sorted(kinds.items()):
            group = BulkGroup(slot, name, entry.tenant, kind.priority, indices)
            self.table.bulk.setdefault((slot, name), []).append(group)
            self.table.backlog.push(group)
        if len(self.table.bulk) > KEEP_DECODED:
            ledger.drop_decoded()

    def _adopt_part(self, slot: int, name: str, start: int, kinds: dict[Kind, list[int]]) -> None:
        """Add the simple tasks of the part to `kinds`. The others become live tasks."""
        ledger = self.table.replicator.ledger(slot)
        entry, specs = ledger.batches[name], ledger.specs(name, start)
        if not entry.tasks and not entry.done and (kind := self._kind_of(specs)):
            kinds.setdefault(kind, []).extend(range(start, start + len(specs)))
            return
        for index, raw in enumerate(specs, start):
            if index in entry.done and index not in entry.tasks:
                continue
            if index not in entry.tasks and (kind := self._kind_of([raw])):
                kinds.setdefault(kind, []).append(index)
            else:
                self._refresh((slot, name, index))

    def _kind_of(self, specs: list[bytes]) -> Kind | None:
        kind = bulk_kind(specs)
        return None if kind is None or self._sharded(kind.source) else kind

    def _refresh(self, key: WorkKey) -> None:
        """The user's requests or the facts of this task have changed: update the live task."""
        slot, name, index = key
        entry = self.table.replicator.ledger(slot).batches[name]
        if index not in entry.present:
            return
        facts = entry.tasks.get(index)
        wanted = merge.desired(facts.commands) if facts is not None else merge.NOTHING_DESIRED
        work = self.table.tasks.get(key)
        if work is None:
            work = self._open(key, entry, wanted)
        elif work.desired != wanted or entry.rivals:
            before, work.desired = work.priority, wanted
            self.table.rates_changed[key] = work
            work.effective = effective(self.table.replicator.ledger(slot).spec(name, index), wanted)
            if work.priority != before:
                self.table.backlog.remove(work)
        if work.run is not None:
            work.run.with_letters = max(work.run.with_letters, len(stored(work.facts, work.run.name)))
        self._go_on(work)

    def _open(self, key: WorkKey, entry: Batch, wanted: merge.Desired) -> LiveTask:
        slot, name, index = key
        raw = self.table.replicator.ledger(slot).spec(name, index)
        work = LiveTask(TaskId(slot, name, index), entry, effective(raw, wanted), wanted)
        self.table.tasks[key] = work
        for group in self.table.bulk.get((slot, name), ()):
            since = group.leased.get(index)
            if group.remove(index) is not None and since is not None:
                run = self._begin(work, merge.first_request(entry))
                shard = run.shards["0"]
                shard.state, (shard.node, shard.since) = "leased", since
                shard.rate = effective(raw, merge.NOTHING_DESIRED).limits.rate
                self.table.rates_changed[key] = work
                self.table.backlog.track(work)
        return work

    def _go_on(self, work: LiveTask) -> None:
        """Take the task one step further: end a cancelled run, start a requested one, queue what can be leased."""
        if work.key not in self.table.tasks:
            return
        if work.pauses:
            self.leasing.pausing.add(work.key)
        run = work.run
        if run is not None and (self._ended_elsewhere(work, run) or self._cancel(work, run)):
            run = None
        if work.scheduled and not work.desired.paused:
            work.collect_due(self.table.wall_ms)
        if (request := self.leasing.to_begin(work)) is not None:
            self._cancel(work, self._begin(work, request))
        self.results.end_if_over(work)
        if work.scheduled:  # even during a run: runs that fall due are skipped or queued
            self.table.wake(work, self.table.now + work.until_next(self.table.wall_ms))
        if work.run is not None:
            self._queue(work)
        elif not work.scheduled and work.next_request() is None:
            self.table.backlog.remove(work)
            self.table.tasks.pop(work.key)

    def _queue(self, work: LiveTask) -> None:
        if work.desired.paused:
            self.leasing.revoke(work, drain=True)
        elif work.leasable(self.table.now) is not None:
            self.table.backlog.push(work)
        if (at := work.retry_due(self.table.now)) is not None:
            self.table.wake(work, at)

    def _ended_elsewhere(self, work: LiveTask, run: LiveRun) -> bool:
        """Whether the run has ended under another steward. If so, drop it here."""
        if not work.finished(run.name):
            return False
        self.leasing.revoke(work, drain=False)
        work.run = None
        return True

    def _cancel(self, work: LiveTask, run: LiveRun) -> bool:
        if not work.cancelled(run.request):
            return False
        over = run.cancellable(self.table.now)
        if run.phase != "publish":
            self.leasing.revoke(work, drain=False)
        if not over:
            self.table.wake(work, self.table.now + 1.0)  # a message or the executor may be lost, so try again
            return False
        for shard in run.shards.within(*OPEN):
            shard.state = "cancelled"
            run.unrecorded_ends.append(shard.ended(run.token, self.table.wall_ms))
        self.results.finish(work, run, "cancelled")
        return True

    # ---- beginning a run

    def _prune(self, work: LiveTask) -> None:
        """Prune old runs. Called after a run, because this node has then caught up with the other replicas."""
        table = self.table
        if len(work.facts.runs) > 1 and (names := surplus(work, table.keep_runs)):
            table.replicator.write(work.id.slot, summary_facts(work, names, table.writer), table.now)

    def _begin(self, work: LiveTask, request: Request) -> LiveRun:
        """Start a run, or take over a run that an earlier steward started."""
        token = self.table.token(work.id.slot)
        sharded = self._sharded(str(work.effective.spec.source["plugin"]))
        run = opened(work, request, token, self.table.wall_ms, sharded=sharded)
        work.run = run
        self.table.unrecorded[work.key] = work
        work.due = [ms for ms in work.due if ms != request.at_ms or request.kind != "schedule"]
        facts = work.facts.runs.get(request.run)
        if facts is not None and facts.facts:
            run.restore(facts)
        else:
            prepare(self.table, work, run)
        if facts is not None and not run.solo and request.kind != "letters":
            if not facts.facts and (plan := merge.plan_of(facts)):
                run.adopt_plan(plan.shards)
            self.results.await_own_plan(work, run, facts)
        self.table.notice(work, "running", run=run.name)
        return run


def returned(table: SchedulerState) -> list[Send]:
    """Offer slots to preferred replicas that are stable and have all data of this node."""
    offered = []
    for slot in sorted(table.mine):
        node = table.ownership.successor(slot, table.now)
        if node is not None and table.may_have(slot, node):
            offered.append((node, slot))
    return _offers(offered, MAX_HANDOVER)


def parting(table: SchedulerState) -> list[Send]:
    """This node leaves the mesh: offer each slot to its next ready replica at once."""
    ready = table.ownership.ready
    offered = []
    for slot in sorted(table.mine):
        owners = table.ownership.placement.owners(slot)
        node = next((node for node in owners if node != table.me and ready(node)), None)
        if node is not None:
            offered.append((node, slot))
    return _offers(offered, len(offered))


def _offers(offered: Iterable[tuple[NodeId, int]], most: int) -> list[Send]:
    offers: dict[NodeId, list[int]] = {}
    for node, slot in offered:
        offers.setdefault(node, []).append(slot)
    return [Send(node, messages.Handover(slots[:most])) for node, slots in offers.items()]
