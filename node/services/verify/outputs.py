"""Checks the published folder of a file sink against its manifest, and the manifest against the commit records.

Also answers the verifier's requests about this node's slots and tasks, a piece at a time.
"""

import asyncio
import hashlib
from collections.abc import Iterator
from typing import Any, NotRequired, TypedDict

import msgspec

from collect_node.plugin import Permanent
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
from node.services.verify.findings import FolderReport, TaskOutputs, View
from node.spec.tenant_grants import own_folder
from plugins.files.stores.store import FolderStore, Store
from plugins.files.writing.commits import Chain, encode_manifest, markers
from plugins.files.writing.sink import MANIFEST, OWNER, SUFFIXES, Owner, placed
from plugins.runs import select_result
from sharding.ids import TaskId
from state import merge
from state.ledger import Ledger

BLOCK = 1 << 20

Problem = tuple[str, str, str]
"""(kind of finding, file, what)"""


class CheckFolder(Call[FolderReport], name="verify-folder"):
    """Verifier -> a node that can reach the folder: check what a task has published there."""

    path: str
    task: str
    deep: bool
    repair: bool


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
    def __init__(self, roots: FolderRoots) -> None:
        self._roots = roots

    @handles
    async def _check_folder(self, call: CheckFolder) -> FolderReport:
        try:
            return await asyncio.to_thread(check, FolderStore(self._roots, call.path), call)
        except (Permanent, OutsideRoot) as error:
            problems = [("unchecked", "", str(error))]
            return FolderReport(
                folder=call.path, runs={}, parts=0, bytes=0, problems=problems, repaired=False
            )


def check(store: Store, call: CheckFolder) -> FolderReport:
    task, repaired = call.task, False
    found, problems = _manifest(store, task)
    if problems and call.repair:
        repaired = _write_again(store, task)
        found, left = _manifest(store, task)
        problems = left or problems
        repaired = repaired and not left
    parts = found.get("parts", [])
    problems += [problem for part in parts if (problem := _part(store, part, deep=call.deep)) is not None]
    problems += _extra(store, {part["file"] for part in parts})
    runs: dict[str, int] = dict.fromkeys(found.get("runs", []), 0) | found.get("erased", {})
    for part in parts:
        runs[part["run"]] = runs.get(part["run"], 0) + part["records"]
    size = sum(part["bytes"] for part in parts)
    return FolderReport(
        folder=call.path, runs=runs, parts=len(parts), bytes=size, problems=problems, repaired=repaired
    )


def _manifest(store: Store, task: str) -> tuple[dict[str, Any], list[Problem]]:
    """The manifest, empty if it cannot be read, and any problems found in comparing it with the commit records."""
    try:
        content = store.read(MANIFEST)
        if content is None:
            return {}, [("manifest", MANIFEST, "is missing")]
        found = msgspec.json.decode(content, type=dict[str, Any])
    except OutsideRoot:  # nobody can tell what is there
        raise
    except (OSError, msgspec.DecodeError) as error:
        return {}, [("manifest", MANIFEST, f"cannot be read: {error}")]
    if found.get("task") != task:
        return {}, [("manifest", MANIFEST, f"belongs to task {found.get('task')}")]
    try:
        wanted = _from_records(store, task)
    except Permanent as error:
        return found, [("manifest", "_commits", str(error))]
    if content != wanted:
        return found, [("manifest", MANIFEST, "is not what the commit records say")]
    return found, []


def _from_records(store: Store, task: str) -> bytes:
    """The manifest, which is a pure function of the commit records and markers. Raises Permanent."""
    done = markers(store)
    result = select_result(done)
    listed = {mark.run: mark.shards for mark in done if mark.run in result.runs}
    chains = []
    for run in result.runs:
        for shard in listed[run]:
            chain = Chain.of(store, run, shard).read()
            if not chain or not chain[-1].sealed or chain[0].task != task:
                raise Permanent(
                    f"commit records of run {run}, shard {shard} are missing", code="sink-damaged"
                )
            chains.append(chain)
    return encode_manifest(task, result, chains)


def _write_again(store: Store, task: str) -> bool:
    """Write the manifest from the commit records, unless there are none."""
    try:
        owner = msgspec.json.decode(store.read(OWNER) or b"", type=Owner)
        if owner.task != task or not markers(store):
            return False
        before, content = b"", _from_records(store, task)
        while before != content:  # a run may be published meanwhile
            store.replace(MANIFEST, content)
            before, content = content, _from_records(store, task)
    except (Permanent, OSError, msgspec.DecodeError):
        return False
    return True


def _part(store: Store, part: dict[str, Any], *, deep: bool) -> Problem | None:
    name = part["file"]
    try:
        size = store.size(name)
        if size is None:
            return ("part", name, f"is missing, with {part['records']} records")
        if size != part["bytes"]:
            return ("part", name, f"has {size} bytes; the manifest says {part['bytes']}")
        if deep and _sha256(store, name) != part["sha256"]:
            return ("part", name, "its content is not what was written: the sha256 differs")
    except OSError as error:
        return ("part", name, f"cannot be read: {error.strerror}")
    return None


def _sha256(store: Store, name: str) -> str:
    digest = hashlib.sha256()
    with store.open(name) as file:
        while block := file.read(BLOCK):
            digest.update(block)
    return digest.hexdigest()


def _extra(store: Store, named: set[str]) -> list[Problem]:
    found = sorted(set(_visible(store, "")) - named) if named else []
    return [("part", name, "is in the folder and not in the manifest") for name in found]


def _visible(store: Store, folder: str) -> Iterator[str]:
    """The files in a folder and in its partitions that a reader would treat as results."""
    yield from (f"{folder}{name}" for name in store.files(folder) if name[0] not in "._")
    for inner in store.folders(folder):
        if inner[0] not in "._":
            yield from _visible(store, f"{folder}{inner}/")


PAGE = 100
"""Tasks per answer."""
TURN = 200
"""Specs that are looked at in one turn of the loop."""
MAX_SPECS_PER_PAGE = 20_000
ACTIVE = frozenset({"pending", "running"})
"""States in which a task's folder may change at any moment."""
_DISCARDS = b'"sink":[{"plugin":"discard"}]'


class Answers:
    def __init__(self, core: Core, driver: CoreDriver) -> None:
        self._core, self._driver = core, driver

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
        return {
            slot: dict[str, int](ledgers[slot].heads.items()) if slot in ledgers else {}
            for slot in call.slots
        }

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
                    if (ledger.slot, name, place) <= after or (
                        reader := self._read(ledger, name, place, spec)
                    ) is None:
                        continue
                    for kind in _list_skipped_sinks(reader):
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
            names = (
                {name for name, entry in alive.batches.items() if entry.parts} if alive is not None else set()
            )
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
        sinks, state = list(filter(_is_folder, reader.effective.spec.sink)), reader.state()[0]
        if not sinks or state in ACTIVE:
            return None
        coverage = reader.coverage()
        return {
            "id": str(reader.id),
            "mode": reader.effective.spec.mode,
            "state": state,
            "paths": [_folder_of(sink, reader.effective.spec) for sink in sinks],
            "only": len(reader.effective.spec.sink) == 1,
            "written": _written(reader),
            "gaps": coverage.gaps if state in ("succeeded", "partial") else [],
            "field": coverage.field,
            "nodes": self._nodes(reader),
        }

    def _nodes(self, reader: TaskReader) -> list[NodeId]:
        """The live nodes that can reach its folders; this one first."""
        live, needs = self._core.ownership.live(), reader.work.needs
        facts = self._core.steward.leasing.facts.items()
        able = [node for node, told in facts if node in live and not root_refusals(node, told, needs)]
        return sorted(able, key=lambda node: (node != self._core.me, node))


def _is_folder(sink: PluginTable) -> bool:
    return sink["plugin"] in SUFFIXES and "://" not in sink["path"]


def _list_skipped_sinks(reader: TaskReader) -> set[str]:
    """Describe the sinks of a task that may hold records, but that are not checked."""
    kinds = set()
    for sink in reader.effective.spec.sink:
        if _is_folder(sink):
            if reader.state()[0] in ACTIVE and reader.last_run_state():
                kinds.add("folders into which a run is writing now")
        elif sink["plugin"] in SUFFIXES:
            kinds.add(f"{sink['plugin']} sinks in {sink['path'].partition('://')[0].upper()}")
        elif sink["plugin"] != "discard":
            kinds.add(f"{sink['plugin']} sinks")
    return kinds


def _folder_of(sink: PluginTable, spec: TaskSpec) -> str:
    """The sink's folder, as a path in the node's roots."""
    path = placed(sink["path"], sink["plugin"])[0]
    root, relative = split(path)
    return f"{own_folder(spec.tenant)}/{relative}" if spec.isolated and root == DEFAULT else path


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
