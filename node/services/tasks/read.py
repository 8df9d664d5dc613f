"""Reads tasks: one, a list, and why a task does not progress."""

import asyncio
import math
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

import msgspec
from pyroaring import BitMap

from collect_node.schema.tasks import NO_NODE, ErrorEntry, Task, TaskExplanation
from node.clock import wall_ms
from node.core.machine import Core
from node.core.task_view import FAILING, TaskReader
from node.error_summary import causes, describe_dead_letters
from node.problems import refuse
from node.runtime.compaction import Compactor
from node.services.tasks.order import ordered
from node.services.tasks.timeline import timeline
from sharding.ids import TaskId, parse
from sharding.slots import shown
from state.entries import Batch
from state.ledger import Ledger
from state.storage.archive import Row

MOST_SORTED = 2000
"""Maximum tasks that one node reads for sorting: about a third of a second's work."""
MOST_LOOKED = 5000
"""Maximum tasks that one node examines to find them. Most may not match."""
TURN = 200
"""Tasks or batches in one turn of the loop, 8 ms at most."""


class TaskReads:
    """Answers questions about the tasks in the slots that this node holds. Arguments and answers are plain data."""

    def __init__(self, core: Core, compactor: Compactor) -> None:
        self.core, self.compactor = core, compactor

    # ---- reading

    def reader(self, id_text: str) -> TaskReader:
        """Raises Refused 404 if the task is not here, or was deleted."""
        found = self.known(id_text)
        if found.desired.deleted:
            raise refuse(404, "not-found", f"task {id_text} was deleted")
        return found

    def known(self, id_text: str) -> TaskReader:
        """Like `reader`, but also finds a deleted task."""
        task = parse(id_text)
        if task is None:
            raise refuse(404, "not-found", f"{id_text!r} is not a task id")
        archived = self.compactor.read(task.slot, task.batch)
        try:
            return TaskReader(self.core, task, wall_ms(), archived)
        except KeyError:
            raise refuse(404, "not-found", f"there is no task {id_text}") from None

    async def belongs(self, arguments: dict[str, Any]) -> None:
        """Raises Refused 404 for a task of another tenant, with the same message as for a missing task."""
        if self.known(arguments["id"]).entry.tenant != arguments["tenant"]:
            raise refuse(404, "not-found", f"there is no task {arguments['id']}")

    async def task(self, arguments: dict[str, Any]) -> Any:
        return plain(self.reader(arguments["id"]).task())

    async def runs(self, arguments: dict[str, Any]) -> Any:
        reader = self.reader(arguments["id"])
        return plain([reader.with_anomalies(run) for run in reader.runs()])

    async def shards(self, arguments: dict[str, Any]) -> Any:
        """Nodes of protocol 1 name no page, and expect a plain list."""
        page, by_state = slice(*arguments.get("page", [None])), bool(arguments.get("by_state"))
        task, run = arguments["id"], arguments.get("run")
        reader = self.reader(task)
        if run and not reader.has_run(run):
            raise refuse(
                404, "not-found", f"task {task} has no run {run!r}; `collect show {task} --runs` lists them"
            )
        found = plain(reader.shards(run, page, by_state=by_state))
        return {"items": found} if "page" in arguments else found

    async def coverage(self, arguments: dict[str, Any]) -> Any:
        return plain(self.reader(arguments["id"]).coverage())

    async def log(self, arguments: dict[str, Any]) -> Any:
        return plain(timeline(self.reader(arguments["id"])))

    async def errors(self, arguments: dict[str, Any]) -> Any:
        return plain(self.reader(arguments["id"]).errors())

    async def letters(self, arguments: dict[str, Any]) -> Any:
        letters = self.reader(arguments["id"]).dead_letters()
        after, limit = arguments.get("after") or "", int(arguments["limit"])
        rest = [letter for letter in letters if f"{letter.run}|{letter.id}" > after]
        page = rest[:limit]
        following = f"{page[-1].run}|{page[-1].id}" if len(rest) > limit else None
        return {"items": plain(page), "next": following}

    async def needs(self, arguments: dict[str, Any]) -> Any:
        """For `why`: the task, and for each node why it cannot run the task."""
        reader = self.reader(arguments["id"])
        refusals = self.core.steward.leasing.refusals(reader.work.needs)
        facts = self.core.steward.leasing.facts
        nodes = [
            {"id": node, "name": facts[node].name, "eligible": not reasons, "reasons": reasons}
            for node, reasons in refusals.items()
        ]
        running = [
            {"shard": shard.id, "node": shard.node, "state": shard.state}
            for shard in reader.shards(None, slice(10), by_state=True)
            if shard.state in ("leased", "running")
        ]
        errors = plain(reader.errors())
        return {"task": plain(reader.task()), "nodes": nodes, "errors": errors, "running": running}

    # ---- lists

    async def query(self, arguments: dict[str, Any]) -> Any:
        """The matching tasks of these slots, ordered by (slot, batch, index), after `after`, at most `limit` + 1."""
        return (await self._find(arguments, arguments["limit"] + 1, math.inf))[0]

    async def sorted(self, arguments: dict[str, Any]) -> Any:
        """The first `limit` + 1 matching tasks as `sort` orders them. `more`: there are too many to sort them all."""
        tasks, more = await self._find(arguments, MOST_SORTED, MOST_LOOKED)
        return {"tasks": ordered(tasks, arguments["sort"])[: arguments["limit"] + 1], "more": more}

    async def _find(self, arguments: dict[str, Any], most: int, looks: float) -> tuple[list[Any], bool]:
        """Up to `most` matching tasks among the first `looks` examined, and whether a limit stopped the search."""
        found: list[Any] = []
        for looked, task in enumerate(self._matching(arguments), 1):
            if looked % TURN == 0:
                await asyncio.sleep(0)  # yield to other work
            if task is not None:
                found.append(msgspec.to_builtins(task))
            if len(found) == most or looked == looks:
                return found, True
        return found, False

    def _matching(self, arguments: dict[str, Any]) -> Iterable[Task | None]:
        """Yields None for each batch or non-matching task examined. Batches archived meanwhile are read from there."""
        after = tuple(arguments["after"]) if arguments.get("after") else (-1, "", -1)
        states = frozenset(arguments.get("state") or ())
        tenant, name, last_run = (arguments.get(field) for field in ("tenant", "name", "last_run"))
        for slot in sorted(arguments["slots"]):
            if slot < after[0]:
                continue
            for batch, outline in self._batches(slot):
                yield None
                found, row = self.core.replicator.ledger(slot), outline
                if row is None and batch not in found.batches:
                    row = next(
                        (one for one in self.compactor.batches.outlines(slot) if one.batch == batch), None
                    )
                    if row is None:
                        continue
                about = row or found.batches[batch]
                if (tenant and about.tenant != tenant) or (name and not _is_called(about.name or "", name)):
                    continue
                if row is not None and states and not states.intersection(row.states):
                    continue
                if row is not None and (archived := self.compactor.read(slot, batch)) is not None:
                    found = archived
                if batch in found.batches:
                    yield from self._in_batch(found, batch, states, after, last_run)

    def _batches(self, slot: int) -> list[tuple[str, Row | None]]:
        """The slot's batches by name; an archived batch comes with the outline of its row."""
        archived = self.compactor.batches
        rows = archived.outlines(slot) if slot in archived.archive.counts else []  # saves 4,096 queries
        found: dict[str, Row | None] = {row.batch: row for row in rows}
        ledger = self.core.replicator.ledgers.get(slot)
        for batch, entry in ledger.batches.items() if ledger is not None else ():
            if entry.parts or batch not in found:
                found[batch] = None
        return sorted(found.items())

    def _in_batch(
        self,
        ledger: Ledger,
        batch: str,
        states: frozenset[str],
        after: tuple[Any, ...],
        last_run: str | None,
    ) -> Iterable[Task | None]:
        slot = ledger.slot
        entry = ledger.batches[batch]
        candidates = self._candidates(slot, batch, entry, states)
        if last_run:
            candidates &= BitMap(entry.tasks) | entry.done  # no other task has run
        for index in candidates:
            if (slot, batch, index) <= after:
                continue
            if batch not in ledger.batches and (archived := self.compactor.read(slot, batch)) is not None:
                ledger = archived
            if batch not in ledger.batches:
                return
            reader = TaskReader(self.core, TaskId(slot, batch, index), wall_ms(), ledger)
            wanted = not reader.desired.deleted and (not states or _has_state(reader, states))
            wanted = wanted and (not last_run or reader.last_run_state() == last_run)
            yield reader.task() if wanted else None

    def _candidates(self, slot: int, batch: str, entry: Batch, states: frozenset[str]) -> BitMap:
        """The tasks that may be in one of the states. Tasks that have only a spec and an end are judged together,
        without reading each.
        """
        if not states:
            return BitMap(entry.present)
        live = self.core.table.tasks
        plain = entry.present - BitMap(entry.tasks)
        left = plain - entry.done
        found = entry.present & BitMap(entry.tasks)
        if not states.isdisjoint(("pending", "scheduled")):
            found |= left
        elif live or "running" in states:
            leased = BitMap().union(
                *[BitMap(group.leased) for group in self.core.table.bulk.get((slot, batch), ())]
            )
            found |= left & (leased | BitMap(index for index in left if (slot, batch, index) in live))
        for outcome in entry.outcomes:
            if outcome.group.state in states:
                found |= outcome.bits & plain
        return found

    async def resolve(self, arguments: dict[str, Any]) -> Any:
        """Ids that begin with a prefix, in the given slots; at most three."""
        prefix, tenant = arguments["prefix"], arguments.get("tenant")
        found = []
        for slot in arguments["slots"]:
            stem = f"{shown(slot)}-"
            if not (stem.startswith(prefix) or prefix.startswith(stem)):
                continue
            for batch, _ in self._batches(slot):
                if (stem + batch).startswith(prefix) or prefix.startswith(stem + batch):
                    ledger = self.compactor.read(slot, batch) or self.core.replicator.ledger(slot)
                    if tenant and ledger.batches[batch].tenant != tenant:
                        continue
                    ids = (f"{stem}{batch}{index:03x}" for index in ledger.batches[batch].present)
                    found += [i for i in ids if i.startswith(prefix)][:3]
        return found[:3]


def _has_state(reader: TaskReader, states: frozenset[str]) -> bool:
    """Check the state filter. "failed" also selects scheduled tasks whose last run failed."""
    return reader.state()[0] in states or ("failed" in states and reader.counted_state() == FAILING)


def _is_called(name: str, pattern: str) -> bool:
    """A pattern also finds the tasks NAME.SINK by NAME."""
    return fnmatchcase(name, pattern) or fnmatchcase(name.partition(".")[0], pattern)


def plain(value: Any) -> Any:
    return msgspec.to_builtins(value)


NO_STEWARD = "its slot has no steward now: its replicas are gone or not ready; it continues when one is back"


def why(needs: dict[str, Any]) -> TaskExplanation:
    task, nodes = needs["task"], needs["nodes"]
    told = task["reason"] or ""
    errors = msgspec.convert(needs["errors"], list[ErrorEntry])
    untold = causes(error for error in errors if error.reason not in told)
    reasons = [*_about_state(task), *untold[:3]]
    names = {node["id"]: node["name"] for node in nodes}
    for shard in needs["running"]:
        node = names.get(shard["node"], shard["node"])
        waits = f"waits for a free place on {node}, or begins there now"
        reasons.append(
            f"shard {shard['shard']} {waits if shard['state'] == 'leased' else f'is running on {node}'}"
        )
    if not reasons:
        reasons.append("it waits for a free place on a node")
    reasons += [*_about_letters(task), *task.get("warnings", [])]
    return TaskExplanation(
        task=task["id"], state=task["state"], reasons=reasons, nodes=nodes, errors=causes(errors)
    )


def _about_state(task: dict[str, Any]) -> list[str]:
    state, reason = task["state"], task["reason"]
    if state == "scheduled":
        held = [NO_STEWARD] if task["steward"] is None else []
        next_run = f"it runs next at {task['next_run_at']}"
        if reason and reason.startswith(NO_NODE):
            return [reason, f"its next run is due at {task['next_run_at']}"]
        return [*held, next_run, *([reason] if reason else []), *_remedy(task)]
    if state == "paused":
        return [f"it is {reason or 'paused'}; `collect resume {task['id']}` continues it"]
    if state in ("succeeded", "partial", "failed", "cancelled"):
        return [f"it has ended: {state}" + (f" ({reason})" if reason else ""), *_remedy(task)]
    if task["steward"] is None:
        return [NO_STEWARD]
    return [reason] if reason else []


def _remedy(task: dict[str, Any]) -> list[str]:
    """How to get the task going again after its last run did not succeed."""
    ref = _format_ref(task)
    state = (task.get("run") or {}).get("state", task["state"])
    if state == "failed":
        return [f"`collect retry {ref}` continues where it stopped, when you have removed the cause"]
    return [f"`collect retry {ref}` runs it again"] if task["state"] == "cancelled" else []


def _about_letters(task: dict[str, Any]) -> list[str]:
    count = task.get("dead_letters")
    return [f"it has {describe_dead_letters(count, _format_ref(task))}"] if count else []


def _format_ref(task: dict[str, Any]) -> str:
    """Return what to call the task in a command."""
    return str((task.get("tenant") == "default" and task.get("name")) or task["id"])
