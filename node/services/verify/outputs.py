"""Answers the verifier's requests about this node's slots, tasks and published folders, a piece at a time."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NotRequired, TypedDict

import msgspec

from collect_node._plugin.data import FolderReport
from collect_node._plugin.tree import OutsideRoot
from collect_node.plugin import Permanent
from collect_node.schema.spec import PluginTable, TaskSpec
from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.core.machine import Core
from node.core.scheduling.eligibility import explain_missing_roots
from node.core.scheduling.stream_state import collect_stream_states, has_separate_streams
from node.core.task_view import TaskReader
from node.execution.host.roots import FolderRoots, split_root
from node.runtime.driver import CoreDriver
from node.services.verify.findings import SlotHashes, TaskOutputs
from node.spec.diff_tasks import is_diff_task_name
from node.spec.effective import decode_spec
from node.spec.model import DEFAULT_ROOT
from node.spec.streams import narrow_spec
from node.spec.tenant_grants import get_tenant_folder
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from sharding.ids import TaskId
from state import merge
from state.facts import make_publish_key, split_shard_key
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


class HashSlots(Call[dict[int, SlotHashes]], name="verify-slots"):
    """Verifier -> any node: hash the heads and the content of the slots in `[first, last)`, each in one step."""

    first: int
    last: int


class ReadHeads(Call[dict[int, dict[str, int]]], name="verify-heads"):
    """Verifier -> any node. Answer: slot -> author -> sequence."""

    slots: list[int]


class OutputPage(TypedDict):
    """One page of the tasks whose outputs are verified.

    `skipped`: kind of sink that cannot be checked -> the names of the tasks on this page that write to one.
    """

    next: tuple[int, str, int] | None
    tasks: list[TaskOutputs]
    skipped: NotRequired[dict[str, list[str]]]


class ListOutputs(Call[OutputPage], name="verify-tasks"):
    """Verifier -> a replica: list some tasks of these slots whose folders can be checked, after the task `after`."""

    slots: list[int]
    after: tuple[int, str, int]


@dataclass(eq=False, repr=False)
class FolderCheck:
    registry: Registry
    roots: FolderRoots

    @handles
    async def _check_folder(self, call: CheckFolder) -> FolderReport:
        try:
            verify = self.registry.get_file_sink(call.plugin).verify
            return await asyncio.to_thread(verify, self.roots, call.path, call.task, deep=call.deep, repair=call.repair)
        except (Permanent, OutsideRoot) as error:
            return FolderReport(
                folder=call.path,
                runs={},
                parts=0,
                bytes=0,
                problems=[("unchecked", "", str(error))],
                repaired=False,
            )


TASKS_PER_PAGE = 100
"""Tasks per answer."""
SPECS_PER_YIELD = 200
"""Specs that are looked at in one turn of the loop."""
MAX_SPECS_PER_PAGE = 20_000
ACTIVE_STATES = frozenset({"pending", "running"})
"""States in which a task's folder may change at any moment."""
_DISCARDING_SINKS = [{"plugin": "discard"}]


@dataclass(eq=False, repr=False)
class SlotInspector:
    core: Core
    driver: CoreDriver
    registry: Registry

    @handles
    async def _hash_slots(self, call: HashSlots) -> dict[int, SlotHashes]:
        hashes = {}
        for slot in range(call.first, call.last):
            ledger = self.core.replicator.ledgers.get(slot)
            if ledger is not None and ledger.heads:
                hashes[slot] = ledger.hash, ledger.hash_content()
                await asyncio.sleep(0)
        return hashes

    @handles
    async def _read_heads(self, call: ReadHeads) -> dict[int, dict[str, int]]:
        ledgers = self.core.replicator.ledgers
        return {slot: dict[str, int](ledgers[slot].heads.items()) if slot in ledgers else {} for slot in call.slots}

    @handles
    async def list_outputs(self, call: ListOutputs) -> OutputPage:
        tasks: list[TaskOutputs] = []
        skipped: dict[str, list[str]] = {}
        seen = 0
        for ledger, name in self._list_submissions(call.slots, call.after):
            for start in sorted(ledger.submissions[name].parts):
                for index, spec in enumerate(ledger.get_part_specs(name, start), start):
                    seen = seen + 1
                    position = (ledger.slot, name, index)
                    if seen % SPECS_PER_YIELD == 0:
                        await asyncio.sleep(0)
                    if position <= call.after:
                        continue
                    reader = self._open_task(ledger, name, index, spec)
                    if reader is None:
                        continue

                    for kind in _list_skipped_sinks(self.registry, reader):
                        skipped.setdefault(kind, []).append(reader.submission.name or str(reader.id))
                    if (outputs := self._describe_task(reader)) is not None:
                        tasks.append(outputs)
                    if len(tasks) == TASKS_PER_PAGE or seen >= MAX_SPECS_PER_PAGE:
                        return {"next": position, "tasks": tasks, "skipped": skipped}
        return {"next": None, "tasks": tasks, "skipped": skipped}

    def _list_submissions(self, slots: list[int], after: tuple[int, str, int]) -> Iterator[tuple[Ledger, str]]:
        """Yield the live and archived submissions, from `after` on."""
        compactor = self.driver.compactor
        for slot in sorted(slots):
            alive = self.core.replicator.ledgers.get(slot)
            names = {name for name, entry in alive.submissions.items() if entry.parts} if alive is not None else set()
            for name in sorted(names.union(compactor.submissions.archive.list_submission_ids(slot))):
                if (slot, name) < after[:2]:
                    continue
                ledger = compactor.read_archived(slot, name) or self.core.replicator.ledgers.get(slot)
                if ledger is not None and name in ledger.submissions:
                    yield ledger, name

    def _open_task(self, ledger: Ledger, name: str, index: int, spec: bytes) -> TaskReader | None:
        """Open a task, unless it was deleted or cannot have stored anything."""
        entry = ledger.submissions.get(name)
        # A task without facts of its own has either not run, or has ended without incident and is in `done`.
        if entry is not None and index not in entry.tasks and (index not in entry.done or _discards_rows(spec)):
            return None
        task = TaskId(ledger.slot, name, index)
        try:
            reader = TaskReader(self.core, task, read_wall_ms(), ledger)
        except KeyError:  # it went into the archive, or out of it, meanwhile
            current = (
                self.driver.compactor.read_archived(ledger.slot, name) or self.core.replicator.ledgers[ledger.slot]
            )
            if name not in current.submissions:
                return None
            reader = TaskReader(self.core, task, read_wall_ms(), current)
        has_run = reader.facts.runs or index in reader.submission.done
        return reader if has_run and not (reader.desired.deleted or is_diff_task_name(reader.submission.name)) else None

    def _describe_task(self, reader: TaskReader) -> TaskOutputs | None:
        """Describe the folders of a task. None if it has none that can be checked; see `_list_skipped_sinks`."""
        spec = reader.effective.spec
        state = reader.get_state()[0]
        registry = self.registry
        if state in ACTIVE_STATES or _has_history(registry, reader) or spec.has_target_scopes:
            return None
        if not any(_find_folder(registry, sink, spec) for sink in spec.sink):
            return None

        folders = {
            folder: (stream, sink["plugin"])
            for stream, sink in _list_stream_sinks(registry, reader)
            if (folder := _find_folder(registry, sink, spec)) is not None
        }
        coverage = reader.compute_coverage()
        outputs: TaskOutputs = {
            "id": str(reader.id),
            "mode": spec.mode,
            "state": state,
            "paths": list(folders),
            "only": len(spec.sink) == 1,
            "written": _count_written_records(reader),
            "gaps": coverage.gaps if state in ("succeeded", "partial") else [],
            "field": coverage.field,
            "nodes": self._find_reaching_nodes(reader),
        }

        written = _count_stream_records(reader)
        for folder, (stream, name) in folders.items():
            if stream:
                outputs.setdefault("written_by_path", {})[folder] = written[stream]
            if name != FILE_SINK:
                outputs.setdefault("plugins", {})[folder] = name
        return outputs

    def _find_reaching_nodes(self, reader: TaskReader) -> list[NodeId]:
        """Return the live nodes that can reach the task's folders, this one first."""
        live = self.core.ownership.get_live_nodes()
        needs = reader.live_task.needs
        sinks = self.core.steward.eligibility.split_needs(msgspec.structs.replace(needs, steps=None))[1:] or [needs]
        eligible = []
        for node, info in self.core.scheduler.node_info.items():
            if node in live and not any(explain_missing_roots(node, info, sink) for sink in sinks):
                eligible.append(node)
        return sorted(eligible, key=lambda node: (node != self.core.me, node))


def _list_stream_sinks(registry: Registry, reader: TaskReader) -> Iterator[tuple[str, PluginTable]]:
    """Yield the name and the sinks of each stream that is published. The name is "" if the task has only one."""
    spec = reader.effective.spec
    generation = reader.effective.generation
    if not has_separate_streams(reader.facts):
        known = registry.find_source(spec.source["plugin"])
        yield from (("", sink) for sink in (narrow_spec(spec, None, registry) if known else spec).sink)
        return
    for name, state in collect_stream_states(reader.facts).items():
        if name and state.published and state.plan.task_generation == generation:
            yield from ((name, sink) for sink in narrow_spec(spec, state.plan, registry).sink)


def _count_stream_records(reader: TaskReader) -> dict[str, Counter[str]]:
    """Count the records that each run has published of each of several streams. Pruned runs are named ""."""
    counts = defaultdict[str, Counter[str]](Counter)
    for state in (state for summary in reader.facts.summaries for state in summary.streams):
        counts[state.plan.name][""] += bool(state.published_with_records)
    for name, run in reader.facts.runs.items():
        for key, ended in run.ended.items():
            stream = split_shard_key(key)[0]
            if (publish := run.ended.get(make_publish_key(stream))) and publish.state == "succeeded":
                counts[stream][name] += ended.totals.written
    return counts


def _list_skipped_sinks(registry: Registry, reader: TaskReader) -> set[str]:
    """Describe the sinks of a task that may hold records, but that are not checked."""
    kinds = set()
    for sink in reader.effective.spec.sink:
        if registry.locate_output(sink) and _has_history(registry, reader):
            kinds.add("folders with a history of changes")
        elif registry.locate_output(sink) and reader.effective.spec.has_target_scopes:
            kinds.add("the folders of targets")
        elif _find_folder(registry, sink, reader.effective.spec) is not None:
            if reader.get_state()[0] in ACTIVE_STATES and reader.get_last_run_state():
                kinds.add("folders into which a run is writing now")
        elif registry.locate_output(sink):
            kinds.add(f"{sink['plugin']} sinks in {sink['path'].partition('://')[0].upper()}")
        elif not get_traits(sink).is_synthetic:
            kinds.add(f"{sink['plugin']} sinks")
    return kinds


def _has_history(registry: Registry, reader: TaskReader) -> bool:
    """Check whether the task captures changes. The files of such a history do not belong to the runs of its task."""
    source = registry.find_source(reader.effective.spec.source["plugin"])
    return source is not None and source.captures_changes


def _find_folder(registry: Registry, sink: PluginTable, spec: TaskSpec) -> str | None:
    """Return the sink's folder, as a path in the node's roots; None if it writes no files below a root."""
    output = registry.locate_output(sink)
    if output is None or "://" in output.folder:
        return None
    root, relative = split_root(output.folder)
    return f"{get_tenant_folder(spec.tenant)}/{relative}" if spec.isolated and root == DEFAULT_ROOT else output.folder


def _count_written_records(reader: TaskReader) -> dict[str, int]:
    """Map each run whose record count should match what was published to that count in the ledger.

    Pruned runs count together, under an empty name.
    """
    origins = {
        known.origin
        for facts in reader.facts.runs.values()
        if (known := merge.pick_run_fact(facts.facts)) is not None and known.origin
    }
    pruned = {"": summary.totals.written} if (summary := merge.pick_largest_summary(reader.facts)) else {}
    return pruned | {
        run.id: run.records.written
        for run in reader.list_runs()
        if run.state in ("succeeded", "partial") and run.id not in origins
    }


def _discards_rows(spec: bytes) -> bool:
    return list(decode_spec(spec).sink) == _DISCARDING_SINKS
