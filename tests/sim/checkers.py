"""Invariants that are checked at the end of a simulation, or now and then, named as in the reliability reference.

`watch` has those of every step; `sessions`, `secrecy` and `tenants` have those of clients, secrets and tenants. A
checker raises an AssertionError whose message begins with the invariant's name.
"""

from collections import Counter
from typing import TYPE_CHECKING

from gossip.member import MemberState
from state import merge
from state import snapshot as bases
from state.entries import SubmissionFacts, TaskFacts
from state.envelope import Writer, decode_envelope
from state.facts import FIRST_RUN
from state.ledger import Ledger
from tests.sim.model import ShardKey
from tests.sim.node import SimNode

if TYPE_CHECKING:
    from tests.sim.workload import SubmittedTask
    from tests.sim.world import World


def copies_are_kept(world: "World") -> None:
    """I19: at each moment as many disks as were promised hold what was acknowledged, unless disks were replaced."""
    replaced = {"older copy", "empty disk"}.intersection(world.enabled)
    for task in world.tasks:
        if task.acked and not task.excused:
            copies = max(map(world.count_copies, task.names))
            promised = 1 if replaced else task.acked
            assert copies >= promised, f"I19: {task.id} was promised {promised} copies and has {copies}"


def members_agree(world: "World") -> None:
    """I13: all live nodes have equal member lists, with the current boots, and nobody who lives is dead to anyone."""
    expected = {node.name: node.boot for node in world.members}
    for node in world.members:
        alive = {m.id: m.boot for m in node.get_members().values() if m.state is MemberState.ALIVE}
        assert alive == expected, f"I13: {node.name} sees {sorted(alive.items())}"


def replicas_agree(world: "World") -> None:
    """I10: all replicas of a slot, and the copy in another region, hold the same envelopes and the same content."""
    names = {node.name for node in world.members}
    any_core = world.members[0].core
    for slot in world.all_slots:
        owners = [owner for owner in any_core.ownership.placement.get_holders(slot) if owner in names]
        ledgers = [
            node.core.replicator.ledgers[slot]
            for node in world.members
            if node.name in owners and slot in node.core.replicator.ledgers
        ]
        heads = [dict(ledger.heads) for ledger in ledgers if ledger.heads]
        if not heads:
            continue
        assert len(heads) == len(owners), f"I10: slot {slot} is held by {len(heads)} of {len(owners)} replicas"
        assert all(h == heads[0] for h in heads), f"I10: slot {slot}: {heads}"
        contents = {ledger.hash_content() for ledger in ledgers}
        assert len(contents) == 1, f"I10: slot {slot} has {len(contents)} contents"


def collect_heads(world: "World") -> dict[int, list[dict[Writer, int]]]:
    """Map each slot to the heads of its holders: for each author, the number of the last envelope that it has."""
    placement = world.members[0].core.ownership.placement
    heads: dict[int, list[dict[Writer, int]]] = {}
    for slot in world.all_slots:
        holders = (node for node in world.members if node.name in placement.get_holders(slot))
        ledgers = (node.core.replicator.ledgers.get(slot) for node in holders)
        heads[slot] = [dict(ledger.heads) if ledger is not None else {} for ledger in ledgers]
    return heads


def replicas_have_caught_up(world: "World", earlier: dict[int, list[dict[Writer, int]]]) -> None:
    """I10 in a busy mesh: each holder of a slot has all envelopes that any had when `collect_heads` gave `earlier`."""
    for slot, current in collect_heads(world).items():
        for author, number in (head for heads in earlier[slot] for head in heads.items()):
            assert all(heads.get(author, 0) >= number for heads in current), f"I10: slot {slot} lacks {author} {number}"


def one_steward_each(world: "World") -> None:
    """I20: each slot with tasks has one steward, a live replica, and all replicas name that one. It is the first of
    them, unless that has died too often of late to be given slots.
    """
    names = {node.name for node in world.members}
    for slot in world.all_slots:
        holders = [node for node in world.members if _has_tasks(node, slot)]
        if not holders:
            continue
        named_stewards = {node.core.find_steward(slot) for node in holders}
        assert len(named_stewards) == 1, f"I20: slot {slot} is said to be of {named_stewards}"
        (steward,) = named_stewards
        stewards = [node for node in world.members if slot in node.core.steward.scheduler.owned_slots]
        wanted = [steward] if any(node.name == steward for node in holders) else []
        assert [node.name for node in stewards] in (wanted, [steward]), (
            f"I20: slot {slot} of {steward} is stewarded by {[node.name for node in stewards]}"
        )
        better = stewards[0].core.ownership.find_successor(slot, stewards[0].now) if stewards else None
        assert steward in names, f"I20: slot {slot} is of {steward}, which is gone"
        assert better is None, f"I20: slot {slot} should have gone from {steward} to {better}"


def all_vote(world: "World") -> None:
    """Nobody founded this mesh; all the same everybody votes on leases."""
    for node in world.members:
        maps = node.core.leases.electorates
        assert maps.settled, f"{node.name} does not vote; it waits for {maps.list_unconfirmed_members()}"


def voters_agree(world: "World") -> None:
    """Everybody votes on leases in one map, of those who are there."""
    all_vote(world)
    wanted = {node.name for node in world.members if node.weight}
    for node in world.members:
        voter_sets = [set(voter_map.members) for voter_map in node.core.leases.electorates.active]
        assert voter_sets == [wanted], f"{node.name} counts {voter_sets}, not {wanted}"


def _has_tasks(node: SimNode, slot: int) -> bool:
    ledger = node.core.replicator.ledgers.get(slot)
    alive = [b for b in ledger.submissions.values() if b.parts] if ledger is not None else []
    return bool(alive) and node.core.is_slot_holder(slot)


def nothing_emitted(world: "World", tasks: list["SubmittedTask"], since: float) -> None:
    """I9: nothing of these tasks has reached the sink since."""
    for task in tasks:
        at = world.sink.emitted.get(task.id, 0.0)
        assert at <= since, f"I9: {task.id} was paused or cancelled and still emitted at {at:.2f} > {since:.2f}"


def _find_entry(world: "World", task: "SubmittedTask") -> SubmissionFacts | None:
    owner = next(node for node in world.members if node.core.is_slot_holder(task.slot))
    entry = owner.find_entry(task.slot, task.submission)
    return entry if entry is not None and task.index in entry.present else None


def get_run_state(entry: SubmissionFacts, index: int, run: str = FIRST_RUN) -> str:
    """The state of a run of the task."""
    outcome = entry.find_outcome(index) if run == FIRST_RUN else None
    if outcome is not None:
        return outcome.group.state
    facts = entry.tasks.get(index) or TaskFacts(commands=entry.list_commands(index))
    if pruned := [summary.requested[run] for summary in facts.summaries if run in summary.requested]:
        return max(pruned)
    known = merge.pick_run_fact(facts.runs[run].facts) if run in facts.runs else None
    if known is not None and known.state in merge.TERMINAL:
        return known.state
    wanted = merge.merge_commands(facts.commands)
    requests = [merge.build_first_request(entry), *wanted.requests]
    gone = all(wanted.is_cancelled(request) for request in requests if request.run == run)
    return "cancelled" if gone else "open"


def tasks_end(world: "World") -> None:
    """I2: every acknowledged task is over within the bound; none has vanished."""
    for task in world.tasks:
        if not task.acked or task.excused:
            continue
        entry = _find_entry(world, task)
        assert entry is not None, f"I2: {task.id} has vanished"
        for run in _list_requested_runs(world, task):
            state = get_run_state(entry, task.index, run)
            assert state in _allowed_states(world, task, run), f"I2: {task.id} {run} is {state} ({task.raw.decode()})"


def _list_requested_runs(world: "World", task: "SubmittedTask") -> list[str]:
    """Return the requested runs, except those whose request is on no disk."""
    return [FIRST_RUN, *(run for run, names in task.runs.items() if any(map(world.count_copies, names)))]


def _allowed_states(world: "World", task: "SubmittedTask", run: str) -> set[str]:
    broken = run == FIRST_RUN and task.is_incremental and world.get_source_options(task)["fail"]
    states = {"failed" if broken else "succeeded"}
    if task.cancelled:
        states.add("cancelled")
    if task.may_fail:
        states.add("failed")
    return states


def nothing_lost(world: "World") -> None:
    """I5: every record of a succeeded task is in the sink; I6: only once if the sink compares, and otherwise as often
    at most as its shard was begun."""
    for task in world.tasks:
        entry = _find_entry(world, task)
        if not task.acked or task.excused or task.is_incremental or entry is None:
            continue
        state = get_run_state(entry, task.index)
        world.hits[f"run {state}"] += 1
        if state != "succeeded":
            continue
        expected = list(range(world.get_source_options(task)["records"]))
        rows = world.sink.get_published_rows(task.id, FIRST_RUN)
        assert sorted(set(rows)) == expected, f"I5: {task.id}: {len(set(rows))} of {len(expected)} records"
        if task.has_plain_sink:
            _check_duplicates(world, task)
        else:
            assert rows == expected, f"I6: {task.id} has {len(rows) - len(expected)} records twice"


def _check_duplicates(world: "World", task: "SubmittedTask") -> None:
    for place in world.sink.by_run.get((task.id, FIRST_RUN), []):
        often = max(Counter(world.sink.records[place]).values(), default=0)
        begun = _count_executions(world, place)
        world.hits["record repeated by a sink without compare-and-set"] += often > 1
        assert often <= begun, f"I6: a record of {place} came {often} times, its shard was begun {begun} times"


def _count_executions(world: "World", place: ShardKey) -> int:
    return world.sink.executions[place]


def cursors_skip_nothing(world: "World") -> None:
    """I5 of incremental tasks: what their succeeded runs published has no hole up to where the source ended."""
    for task in world.tasks:
        entry = _find_entry(world, task)
        if not task.is_incremental or task.excused or not task.acked or entry is None:
            continue
        source = world.get_source_options(task)
        done = [run for run in (FIRST_RUN, *task.runs) if get_run_state(entry, task.index, run) == "succeeded"]
        if not done:
            continue
        world.hits["incremental run succeeded"] += len(done)
        size = max(world.sink.sizes.get((source["name"], run), source["records"]) for run in done)
        rows = {row for run in done for row in world.sink.get_published_rows(task.id, run)}
        assert rows == set(range(size)), f"I5: {task.id} has {len(rows)} of {size} records after {done}"


def specs_are_as_submitted(world: "World") -> None:
    """I7, I16: a task is what was submitted under its key, however often and through whomever."""
    for task in world.tasks:
        for node in world.members:
            ledger = node.find_ledger(task.slot, task.submission)
            if ledger is not None and task.submission in ledger.submissions:
                entry = ledger.submissions[task.submission]
                if task.index in entry.present:
                    raw = ledger.get_spec(task.submission, task.index)
                    assert raw == task.raw, f"I7: {task.id} is {raw!r} at {node.name}"


def meanings_agree(world: "World") -> None:
    """I10: replicas do not only hold the same facts, they read the same out of them."""
    for task in world.tasks:
        read = set()
        for node in world.members:
            entry = node.find_entry(task.slot, task.submission) if node.core.is_slot_holder(task.slot) else None
            if entry is not None:
                wanted = merge.merge_commands(entry.list_commands(task.index))
                read.add((get_run_state(entry, task.index), repr(wanted)))
        assert len(read) <= 1, f"I10: {task.id} means {sorted(read)}"


def deleted_stays_deleted(world: "World") -> None:
    """I15: no deleted task returns."""
    for task in world.tasks:
        entry = _find_entry(world, task)
        if task.deleted and entry is not None and not task.excused:
            wanted = merge.merge_commands(entry.list_commands(task.index))
            assert wanted.deleted, f"I15: {task.id} has returned"
            world.hits["deleted task stayed deleted"] += 1


def queues_drain(world: "World") -> None:
    """I18: at rest nothing is left in any queue."""
    for node in world.members:
        replicator, executor, table = node.core.replicator, node.core.executor, node.core.steward.scheduler
        left = {
            "writes that wait": len(replicator._writes),
            "appends under way": len(replicator._appending),
            "unwritten": len(node.disk.pending),
            "leases": executor.running_count,
            "final reports": executor.active_count - executor.running_count,
            "jobs": len(node.runner.jobs),
            "tasks": sum(not work.desired.paused for work in table.tasks.values()),
            "bulk": sum(len(group) for groups in table.bulk.values() for group in groups if not group.is_paused),
        }
        assert not any(left.values()), f"I18: {node.name} still has {left}"


def log_is_the_state(world: "World", node: SimNode) -> None:
    """I11: what a node holds is the fold of its log: a restart would come to the same."""
    ledgers: dict[int, Ledger] = {}
    for folded in node.disk.content.bases.values():
        base = bases.decode_snapshot(folded)
        ledgers.setdefault(base.slot, Ledger(base.slot, lambda: 1)).merge_snapshot(base)
    for data in node.disk.read():
        item = decode_envelope(data)
        ledgers.setdefault(item.slot, Ledger(item.slot, lambda: 1)).apply_envelope(item)
    for slot, ledger in node.core.replicator.ledgers.items():
        if ledger.heads:
            replayed = ledgers.get(slot)
            assert replayed is not None, f"I11: slot {slot} is not in the log of {node.name}"
            assert replayed.heads == ledger.heads, f"I11: slot {slot} at {node.name}: {replayed.heads}, {ledger.heads}"
            assert replayed.hash_content() == ledger.hash_content(), f"I11: slot {slot} differs at {node.name}"
