"""Answers the verifier's requests about this node's slots, tasks and published folders, a piece at a time."""

import asyncio
from collections.abc import Iterator
from typing import Any, NotRequired, TypedDict

from collect_node.plugin import Permanent
from collect_node.plugin.data import FolderReport
from collect_node.plugin.tree import OutsideRoot
from collect_node.schema.spec import PluginTable, TaskSpec
from gossip.identity import NodeId
from node.calls import Call, handles
from node.clock import wall_ms
from node.core.machine import Core
from node.core.scheduling.eligibility import root_refusals
from node.core.task_view import TaskReader
from node.execution.roots import DEFAULT, FolderRoots, split
from node.runtime.driver import CoreDriver
from node.services.verify.findings import TaskOutputs, View
from node.spec.tenant_grants import own_folder
from plugins.registry import Registry
from sharding.ids import TaskId
from state import merge
from state.ledger import Ledger

FILE_SINK = "jsonl"
"""Stands for all built-in file sinks, whose folders are checked alike."""


class CheckFolder(Call[FolderReport], name="verify-folder", omit_defaults=True):
    """Verifier -> a node that can reach the folder: check what a task has published there."""

    path: str
    task: str
    deep: bool
    repair: bool
    plugin: str = FILE_SINK


class HashSlots(Call[dict[int, View]], name="verify-slots"):
    """Verifier -> any node: hash the heads and the content of the slots in `[first, last)`, each in one step."""

    first: int
    last: int


class ReadHeads(Call[dict[int, dict[str, int]]], name="verify-heads"):
    """Verifier -> any node. Answer: slot -> author -> sequence."""

    slots: list[int]


class OutputPage(TypedDict):
    """`skipped`: kind of sink that cannot be checked -> the names of the tasks on this page that write to one."""

    next: tuple[int, str, int] | None
    tasks: list[TaskOutputs]
    skipped: NotRequired[dict[str, list[str]]]


class ListOutputs(Call[OutputPage], name="verify-tasks"):
    """Verifier -> a replica: list some tasks of these slots whose folders can be checked, after the task `after`."""

    slots: list[int]
    after: tuple[int, str, int]


class FolderCheck:
    def __init__(self, registry: Registry, roots: FolderRoots) -> None:
        self._registry, self._roots = registry, roots

    @handles
    async def _check_folder(self, call: CheckFolder) -> FolderReport:
        try:
            verify = self._registry.sink(call.plugin).verify
            return await asyncio.to_thread(
                verify, self._roots, call.path, call.task, deep=call.deep, repair=call.repair
            )
        except (Permanent, OutsideRoot) as error:
            problems = [("unchecked", "", str(error))]
            return FolderReport(folder=call.path, runs={}, parts=0, bytes=0, problems=problems, repaired=False)


PAGE = 100
"""Tasks per answer."""
TURN = 200
"""Specs that are looked at in one turn of the loop."""
MAX_SPECS_PER_PAGE = 20_000
ACTIVE = frozenset({"pending", "running"})
"""States in which a task's folder may change at any moment."""
_DISCARDS = b'"sink":[{"plugin":"discard"}]'


class Answers:
    def __init__(self, core: Core, driver: CoreDriver, registry: Registry) -> None:
        self._core, self._driver, self._registry = core, driver, registry

    @handles
    async def _hash_slots(self, call: HashSlots) -> dict[int, View]:
        found = {}
        for slot in range(call.first, call.last):
            ledger = self._core.replicator.ledgers.get(slot)
            if ledger is not None and ledger.heads:
                found[slot] = ledger.hash, ledger.content_hash()
                await asyncio.sleep(0)
        return found

    @handles
    async def _read_heads(self, call: ReadHeads) -> dict[int, dict[str, int]]:
        ledgers = self._core.replicator.ledgers
        return {slot: dict[str, int](ledgers[slot].heads.items()) if slot in ledgers else {} for slot in call.slots}

    @handles
    async def list_outputs(self, call: ListOutputs) -> OutputPage:
        after = call.after
        found: list[TaskOutputs] = []
        skipped: dict[str, list[str]] = {}
        seen = 0
        for ledger, name in self._batches(call.slots, after):
            for start in sorted(ledger.batches[name].parts):
                for place, spec in enumerate(ledger.specs(name, start), start):
                    seen += 1
                    if seen % TURN == 0:
                        await asyncio.sleep(0)
                    if (ledger.slot, name, place) <= after or (reader := self._read(ledger, name, place, spec)) is None:
                        continue
                    for kind in _list_skipped_sinks(self._registry, reader):
                        skipped.setdefault(kind, []).append(reader.entry.name or str(reader.id))
                    if (shown := self._task(reader)) is not None:
                        found.append(shown)
                    if len(found) == PAGE or seen >= MAX_SPECS_PER_PAGE:
                        return {"next": (ledger.slot, name, place), "tasks": found, "skipped": skipped}
        return {"next": None, "tasks": found, "skipped": skipped}

    def _batches(self, slots: list[int], after: tuple[Any, ...]) -> Iterator[tuple[Ledger, str]]:
        """The live and archived batches, from `after` on."""
        compactor = self._driver.compactor
        for slot in sorted(slots):
            alive = self._core.replicator.ledgers.get(slot)
            names = {name for name, entry in alive.batches.items() if entry.parts} if alive is not None else set()
            for name in sorted(names.union(compactor.batches.archive.names(slot))):
                if (slot, name) < after[:2]:
                    continue
                ledger = compactor.read(slot, name) or self._core.replicator.ledgers.get(slot)
                if ledger is not None and name in ledger.batches:
                    yield ledger, name

    def _read(self, ledger: Ledger, name: str, place: int, spec: bytes) -> TaskReader | None:
        """Open a task, unless it was deleted or cannot have stored anything."""
        entry = ledger.batches.get(name)
        if entry is not None and place not in entry.tasks and (place not in entry.done or _DISCARDS in spec):
            return None
        task = TaskId(ledger.slot, name, place)
        try:
            reader = TaskReader(self._core, task, wall_ms(), ledger)
        except KeyError:  # it went into the archive, or out of it, meanwhile
            now = self._driver.compactor.read(ledger.slot, name) or self._core.replicator.ledgers[ledger.slot]
            if name not in now.batches:
                return None
            reader = TaskReader(self._core, task, wall_ms(), now)
        has_run = reader.facts.runs or place in reader.entry.done
        return reader if has_run and not reader.desired.deleted else None

    def _task(self, reader: TaskReader) -> TaskOutputs | None:
        spec, state, registry = reader.effective.spec, reader.state()[0], self._registry
        sinks = {
            folder: sink["plugin"] for sink in spec.sink if (folder := _find_folder(registry, sink, spec)) is not None
        }
        if not sinks or state in ACTIVE:
            return None
        coverage = reader.coverage()
        outputs: TaskOutputs = {
            "id": str(reader.id),
            "mode": spec.mode,
            "state": state,
            "paths": list(sinks),
            "only": len(spec.sink) == 1,
            "written": _written(reader),
            "gaps": coverage.gaps if state in ("succeeded", "partial") else [],
            "field": coverage.field,
            "nodes": self._nodes(reader),
        }
        for folder, name in sinks.items():
            if registry.sink(name).verify is not registry.sink(FILE_SINK).verify:
                outputs.setdefault("plugins", {})[folder] = name
        return outputs

    def _nodes(self, reader: TaskReader) -> list[NodeId]:
        """The live nodes that can reach its folders; this one first."""
        live, needs = self._core.ownership.live(), reader.work.needs
        facts = self._core.steward.leasing.facts.items()
        able = [node for node, told in facts if node in live and not root_refusals(node, told, needs)]
        return sorted(able, key=lambda node: (node != self._core.me, node))


def _list_skipped_sinks(registry: Registry, reader: TaskReader) -> set[str]:
    """Describe the sinks of a task that may hold records, but that are not checked."""
    kinds = set()
    for sink in reader.effective.spec.sink:
        if _find_folder(registry, sink, reader.effective.spec) is not None:
            if reader.state()[0] in ACTIVE and reader.last_run_state():
                kinds.add("folders into which a run is writing now")
        elif registry.locate_output(sink):
            kinds.add(f"{sink['plugin']} sinks in {sink['path'].partition('://')[0].upper()}")
        elif sink["plugin"] != "discard":
            kinds.add(f"{sink['plugin']} sinks")
    return kinds


def _find_folder(registry: Registry, sink: PluginTable, spec: TaskSpec) -> str | None:
    """Return the sink's folder, as a path in the node's roots; None if it writes no files below a root."""
    output = registry.locate_output(sink)
    if output is None or "://" in output.folder:
        return None
    root, relative = split(output.folder)
    return f"{own_folder(spec.tenant)}/{relative}" if spec.isolated and root == DEFAULT else output.folder


def _written(reader: TaskReader) -> dict[str, int]:
    """Run -> the ledger's record count, for the runs whose count should match what was published.

    Pruned runs count together, under an empty name.
    """
    origins = {
        known.origin
        for facts in reader.facts.runs.values()
        if (known := merge.run_fact(facts.facts)) is not None and known.origin
    }
    pruned = {"": summary.totals.written} if (summary := merge.fullest(reader.facts)) else {}
    return pruned | {
        run.id: run.records.written
        for run in reader.runs()
        if run.state in ("succeeded", "partial") and run.id not in origins
    }
