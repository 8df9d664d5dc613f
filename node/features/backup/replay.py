"""Reads a backup: the facts at a point in time, and what is damaged or missing."""

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import GenericAlias
from typing import Any

import msgspec

from node.base.clock import read_wall_ms
from node.core import user_facts
from node.core.history import SubmissionHistory
from node.features.backup import objects
from node.features.backup.objects import BackupObject, UnreadableObject
from node.features.backup.stores import BackupStore
from node.security.shared_records import SharedRecords
from node.spec.diff_tasks import is_diff_task_name
from node.spec.effective import decode_spec
from sharding.ids import TaskId, derive_submission_id
from sharding.slots import digest_to_slot, hash_task_name, make_slot
from state import facts as model
from state import merge
from state.commands import ReplaceSpec
from state.envelope import Writer
from state.facts import CommandFact, FactKind, SubmitPart
from state.snapshot import StoredFact, parse_submission_id

MAX_PARALLEL_READS = 16
"""Number of objects fetched at once."""
RESTORER = Writer("restore.1")
"""A placeholder: the mesh that imports a history writes it under its own name."""


class BackupReplay:
    """What the nodes knew at `at_ms`.

    `submissions`: (slot, submission) -> key -> its newest fact. `last`: node -> its last object that was read.
    `shared`: kind of shared record -> when it last changed, and its records. `problems`: messages for the user.
    """

    def __init__(self, store: BackupStore, identities: Sequence[str], at_ms: int) -> None:
        self._store = store
        self._identities = identities
        self.at_ms = at_ms
        self.submissions: dict[tuple[int, str], dict[str, StoredFact]] = {}
        self.last: dict[str, BackupObject] = {}
        self.shared: dict[str, tuple[int, bytes]] = {}
        self.problems: list[str] = []
        self._peers: set[tuple[str, str | None]] = set()
        self._mesh = ""
        self._seen: dict[tuple[int, str], int] = {}

    def read_mesh(self, mesh: str) -> None:
        """Read the last two days up to `at_ms`, because the later day's copies may be unfinished. Raises OSError."""
        self._mesh = mesh
        days = [day for day in list_backup_days(self._store, mesh) if day <= objects.format_day(self.at_ms)][-2:]
        listed = {name for day in days for name in self._store.list_objects(f"{mesh}/{day}")}
        lengths = _find_series_lengths(listed)

        # Series are named by their start time. "~" sorts after the rest of the name of one that begins at `at_ms`.
        latest = f"{mesh}/{objects.format_series_time(self.at_ms)}~"
        reached = set()  # the series that begin after `at_ms`, or extend past it
        for series in sorted(lengths):
            if series > latest or self._read_series(series, lengths[series], listed):
                reached.add(series)

        # Each object names the last objects of other nodes, which reveals a series that was cut short.
        for series, length in sorted(_find_series_lengths(name for _, name in self._peers if name).items()):
            if series not in reached and f"{mesh}/{days[0]}" < series < latest:
                lost = range(lengths.get(series, 0) + 1, length + 1)
                self.problems += [f"{objects.make_object_name(series, number)} is missing" for number in lost]
        for node in sorted({node for node, _ in self._peers} - self.last.keys()):
            self.problems.append(f"the backup has nothing from node {node}")
        for node, last in sorted(self.last.items()):
            if last.uncopied:
                self.problems.append(f"node {node} had not yet copied {last.uncopied} of its slots")

    def replay_until(self, at_ms: int) -> "BackupReplay":
        """Read the same backup up to another time. Raises OSError."""
        other = BackupReplay(self._store, self._identities, at_ms)
        other.read_mesh(self._mesh)
        return other

    def update_records(self, kind: type[SharedRecords[Any]], later: "BackupReplay") -> None:
        """Merge each shared record of this kind with its copy in `later`, if it has one."""
        if kind.name not in self.shared or kind.name not in later.shared:
            return
        decode = msgspec.msgpack.Decoder(GenericAlias(list, kind.record_type)).decode
        copies = {record.key: record for record in decode(later.shared[kind.name][1])}
        changed_ms, encoded = self.shared[kind.name]
        records = [record.merge(copies.get(record.key, record)) for record in decode(encoded)]
        self.shared[kind.name] = (changed_ms, msgspec.msgpack.encode(records))

    def _read_series(self, series: str, length: int, listed: set[str]) -> bool:
        """Return whether the series extends past `at_ms`."""
        names = [objects.make_object_name(series, number) for number in range(1, length + 1)]
        for content in self.fetch_objects(names, listed):
            self.add(content)
            if content.until_ms > self.at_ms:
                return True
        return False

    def fetch_objects(self, names: Sequence[str], listed: set[str]) -> Iterator[BackupObject]:
        """Yield the readable objects in order, and add the others to `problems`. Raises OSError."""

        def fetch_object(name: str) -> BackupObject | str:
            if name not in listed:
                return f"{name} is missing"
            try:
                return objects.decrypt_object(name, self._store.read(name), self._identities)
            except UnreadableObject as error:
                return f"{name} {error}"

        with ThreadPoolExecutor(MAX_PARALLEL_READS) as pool:
            for start in range(0, len(names), MAX_PARALLEL_READS):
                for result in pool.map(fetch_object, names[start : start + MAX_PARALLEL_READS]):
                    if isinstance(result, str):
                        self.problems.append(result)
                    else:
                        yield result

    def add(self, content: BackupObject, only_slot: int | None = None) -> None:
        for entry in content.entries:
            if entry.at_ms <= self.at_ms and only_slot in (None, entry.slot):
                for fact in entry.decode_facts():
                    self._add_fact(entry.slot, fact, entry.at_ms)
        if content.until_ms <= self.at_ms:
            self._peers.update(content.peers.items())
            for kind, records in content.shared.items():
                self.shared[kind] = max(self.shared.get(kind, (0, b"")), (content.until_ms, records))
        if content.until_ms >= self.last.get(content.node, content).until_ms:
            self.last[content.node] = content

    def _add_fact(self, slot: int, fact: StoredFact, at_ms: int) -> None:
        if (submission := parse_submission_id(fact.key)) is None:
            return
        facts = self.submissions.setdefault((slot, submission), {})
        if fact.seq >= facts.get(fact.key, fact).seq:
            facts[fact.key] = fact
            self._seen[slot, fact.key] = max(at_ms, self._seen.get((slot, fact.key), 0))

    def iter_histories(self) -> Iterator[SubmissionHistory]:
        """Yield the submissions with at least one task that is not deleted."""
        for (slot, submission), facts in sorted(self.submissions.items()):
            try:
                history = SubmissionHistory(slot, submission, self._drop_facts_of_reused_name(slot, facts))
            except ValueError as error:
                self.problems.append(f"task {TaskId(slot, submission, 0)}: {error}")
                continue
            if history.count_tasks() and not is_diff_task_name(history.submission.name):  # its task creates it again
                yield history

    def get_generations(self, first: TaskId) -> dict[int, int]:
        """Map the index of each task of a submission to its generation, including deleted tasks."""
        try:
            history = SubmissionHistory(
                first.slot, first.submission, self.submissions[first.slot, first.submission].values()
            )
        except (KeyError, ValueError):
            return {}
        return {
            index: merge.merge_commands(task.commands).generation for index, task in history.submission.tasks.items()
        }

    def _drop_facts_of_reused_name(self, slot: int, facts: dict[str, StoredFact]) -> Iterable[StoredFact]:
        """Drop the facts of a deleted task whose name was used again, because the mesh had forgotten them."""
        commands = (model.decode_fact(key, fact.value) for key, fact in facts.items() if key[0] == FactKind.COMMAND)
        deleted = [command.at_ms for command in commands if command.kind == "delete"]
        if not deleted:
            return facts.values()
        parts = (model.decode_fact(key, fact.value) for key, fact in facts.items() if key[0] == FactKind.SUBMIT)
        created = max((part.created_ms for part in parts), default=0)
        if created <= min(deleted):
            return facts.values()

        # Clocks differ, so cut halfway between the deletion and the new submit.
        last_deleted = max(deleted_ms for deleted_ms in deleted if deleted_ms < created)
        between = (created + last_deleted) // 2
        return [fact for key, fact in facts.items() if self._seen[slot, key] > between]


def list_backup_days(store: BackupStore, mesh: str) -> list[str]:
    return list(filter(objects.DAY.fullmatch, store.list_folders(mesh)))


def _find_series_lengths(names: Iterable[str]) -> dict[str, int]:
    """Map each series to the largest object number among these names."""
    matches = filter(None, map(objects.NAME.fullmatch, sorted(names)))
    return {match["series"]: int(match["number"]) for match in matches}


def find_overtaken_tasks(history: SubmissionHistory, latest: BackupReplay) -> dict[int, int]:
    """Map task indexes to the number of generations begun after the history ends. Sinks refuse older generations."""
    overtaken = {}
    for index, generation in latest.get_generations(history.id).items():
        behind = generation - history.build_task(index).desired.generation if generation else 0
        if behind > 0:
            overtaken[index] = behind
    return overtaken


def advance_generations(history: SubmissionHistory, behind: dict[int, int]) -> None:
    """Give overtaken tasks a newer generation than their sinks know.

    Their schedules start now: a sink would mistake a missed run for the run that it already holds for that time.
    """
    for index, generations in behind.items():
        spec = msgspec.json.encode(history.build_task(index).effective.current, order="deterministic")
        _, key, fact = user_facts.build_command_fact(
            history.ledger, history.id.submission, [index], ReplaceSpec(spec, generations + 1, rescheduled=True),
            writer=RESTORER, key=f"anew-{index}-{generations}", now_ms=read_wall_ms(),
        )  # fmt: skip
        history.ledger.restore_submission([StoredFact(key, model.encode_fact(fact))])


def rename_history(history: SubmissionHistory, name: str) -> SubmissionHistory:
    """Copy the history of a named task under another name, and so another id. Raises ValueError for a bad name."""

    def rename_spec(raw: bytes) -> bytes:
        changed = msgspec.json.encode({**msgspec.json.decode(raw), "name": name})
        decode_spec(changed)
        return changed

    digest = hash_task_name(history.submission.tenant, name)
    submission = derive_submission_id(digest)
    facts = []
    for kept in history.ledger.iter_facts():
        fact = model.decode_fact(kept.key, kept.value)
        if isinstance(fact, SubmitPart):
            fact = msgspec.structs.replace(fact, name=name, specs=[rename_spec(raw) for raw in fact.specs])
        elif isinstance(fact, CommandFact):
            for key in fact.arguments.keys() & {"spec", "base"}:
                fact.arguments[key] = rename_spec(fact.arguments[key])
        elif isinstance(fact, model.RunFact) and fact.spec:
            fact = msgspec.structs.replace(fact, spec=rename_spec(fact.spec), fingerprint="")
        facts.append(StoredFact(kept.key.replace(history.id.submission, submission, 1), model.encode_fact(fact)))
    return SubmissionHistory(make_slot(history.id.region, digest_to_slot(digest)), submission, facts)
