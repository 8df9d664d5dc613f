"""Reads a backup: the facts at a point in time, and what is damaged or missing."""

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import msgspec

from node.backup import objects
from node.backup.objects import Object, Unreadable
from node.backup.stores import BackupStore
from node.clock import wall_ms
from node.core import user_facts
from node.core.history import History
from node.spec.effective import decode_spec
from sharding.ids import TaskId, batch_name
from sharding.slots import slot_in, slot_of, task_digest
from state import facts as model
from state import merge
from state.commands import ReplaceSpec
from state.envelope import Writer
from state.facts import CommandFact, Part
from state.snapshot import Kept, batch_of

READERS = 16
"""Number of objects fetched at once."""
RESTORER = Writer("restore.1")
"""A placeholder: the mesh that imports a history writes it under its own name."""


class Replay:
    """What the nodes knew at `at_ms`.

    `batches`: (slot, batch) -> key -> its newest fact. `last`: node -> its last object that was read. `shared`: kind of
    shared record -> when it last changed, and its records. `problems`: messages for the user.
    """

    def __init__(self, store: BackupStore, identities: Sequence[str], at_ms: int) -> None:
        self._store, self._identities, self.at_ms = store, identities, at_ms
        self.batches: dict[tuple[int, str], dict[str, Kept]] = {}
        self.last: dict[str, Object] = {}
        self.shared: dict[str, tuple[int, bytes]] = {}
        self.problems: list[str] = []
        self._peers: set[tuple[str, str | None]] = set()
        self._mesh = ""
        self._seen: dict[tuple[int, str], int] = {}

    def read_mesh(self, mesh: str) -> None:
        """Read the last two days up to `at_ms`, because the later day's copies may be unfinished. Raises OSError."""
        self._mesh = mesh
        days = [day for day in days_of(self._store, mesh) if day <= objects.day_of(self.at_ms)][-2:]
        listed = {name for day in days for name in self._store.names(f"{mesh}/{day}")}
        lengths, latest = _lengths(listed), f"{mesh}/{objects.time_of(self.at_ms)}~"
        reached = {one for one in sorted(lengths) if one > latest or self._read_series(one, lengths[one], listed)}
        for series, length in sorted(_lengths(name for _, name in self._peers if name).items()):
            if series not in reached and f"{mesh}/{days[0]}" < series < latest:
                lost = range(lengths.get(series, 0) + 1, length + 1)
                self.problems += [f"{objects.object_name(series, number)} is missing" for number in lost]
        for node in sorted({node for node, _ in self._peers} - self.last.keys()):
            self.problems.append(f"the backup has nothing from node {node}")
        for node, last in sorted(self.last.items()):
            if last.uncopied:
                self.problems.append(f"node {node} had not yet copied {last.uncopied} of its slots")

    def until(self, at_ms: int) -> "Replay":
        """The same backup at another time. Raises OSError."""
        other = Replay(self._store, self._identities, at_ms)
        other.read_mesh(self._mesh)
        return other

    def _read_series(self, series: str, length: int, listed: set[str]) -> bool:
        """Returns whether the series extends past `at_ms`."""
        names = [objects.object_name(series, number) for number in range(1, length + 1)]
        for content in self.fetch(names, listed):
            self.add(content)
            if content.until_ms > self.at_ms:
                return True
        return False

    def fetch(self, names: Sequence[str], listed: set[str]) -> Iterator[Object]:
        """The objects that can be read, in order. The others become `problems`. Raises OSError."""

        def one(name: str) -> Object | str:
            if name not in listed:
                return f"{name} is missing"
            try:
                return objects.decrypted(name, self._store.read(name), self._identities)
            except Unreadable as error:
                return f"{name} {error}"

        with ThreadPoolExecutor(READERS) as pool:
            for start in range(0, len(names), READERS):
                for found in pool.map(one, names[start : start + READERS]):
                    if isinstance(found, str):
                        self.problems.append(found)
                    else:
                        yield found

    def add(self, content: Object, only_slot: int | None = None) -> None:
        for entry in content.entries:
            if entry.at_ms <= self.at_ms and only_slot in (None, entry.slot):
                for fact in entry.facts():
                    self._add(entry.slot, fact, entry.at_ms)
        if content.until_ms <= self.at_ms:
            self._peers.update(content.peers.items())
            for kind, records in content.shared.items():
                self.shared[kind] = max(self.shared.get(kind, (0, b"")), (content.until_ms, records))
        if content.until_ms >= self.last.get(content.node, content).until_ms:
            self.last[content.node] = content

    def _add(self, slot: int, fact: Kept, at_ms: int) -> None:
        if (batch := batch_of(fact.key)) is None:
            return
        facts = self.batches.setdefault((slot, batch), {})
        if fact.seq >= facts.get(fact.key, fact).seq:
            facts[fact.key] = fact
            self._seen[slot, fact.key] = max(at_ms, self._seen.get((slot, fact.key), 0))

    def histories(self) -> Iterator[History]:
        """The batches with at least one task that is not deleted."""
        for (slot, batch), facts in sorted(self.batches.items()):
            try:
                history = History(slot, batch, self._last_life(slot, facts))
            except ValueError as error:
                self.problems.append(f"task {TaskId(slot, batch, 0)}: {error}")
                continue
            if history.count():
                yield history

    def generations(self, first: TaskId) -> dict[int, int]:
        """Place -> generation of the tasks of a batch, including deleted ones."""
        try:
            history = History(first.slot, first.batch, self.batches[first.slot, first.batch].values())
        except (KeyError, ValueError):
            return {}
        return {place: merge.desired(task.commands).generation for place, task in history.entry.tasks.items()}

    def _last_life(self, slot: int, facts: dict[str, Kept]) -> Iterable[Kept]:
        """A mesh forgets a deleted task. If its name was used again after that, the facts from before do not count."""
        commands = (model.decode(key, fact.value) for key, fact in facts.items() if key[0] == "w")
        if deleted := [command.at_ms for command in commands if command.kind == "delete"]:
            parts = (model.decode(key, fact.value) for key, fact in facts.items() if key[0] == "b")
            if (created := max((part.created_ms for part in parts), default=0)) > min(deleted):
                between = (created + max(at for at in deleted if at < created)) // 2  # clocks differ
                return [fact for key, fact in facts.items() if self._seen[slot, key] > between]
        return facts.values()


def days_of(store: BackupStore, mesh: str) -> list[str]:
    return list(filter(objects.DAY.fullmatch, store.folders(mesh)))


def _lengths(names: Iterable[str]) -> dict[str, int]:
    """Series -> the largest number among these names."""
    found = filter(None, map(objects.NAME.fullmatch, sorted(names)))
    return {match["series"]: int(match["number"]) for match in found}


def overtaken(history: History, latest: Replay) -> dict[int, int]:
    """Place -> number of generations begun after the history ends. Sinks refuse runs of an older generation."""
    return {
        place: behind
        for place, generation in latest.generations(history.id).items()
        if generation and (behind := generation - history.task(place).desired.generation) > 0
    }


def begin_anew(history: History, behind: dict[int, int]) -> None:
    """Give overtaken tasks a newer generation than their sinks know.

    Their schedules start now: a sink would mistake a missed run for the run that it already holds for that time.
    """
    for place, generations in behind.items():
        spec = msgspec.json.encode(history.task(place).effective.current, order="deterministic")
        _, key, fact = user_facts.build_command_fact(
            history.ledger, history.id.batch, [place], ReplaceSpec(spec, generations + 1, rescheduled=True),
            writer=RESTORER, key=f"anew-{place}-{generations}", now_ms=wall_ms(),
        )  # fmt: skip
        history.ledger.unarchive([Kept(key, model.encode(fact))])


def renamed(history: History, name: str) -> History:
    """The history of a named task under another name, and so with another id. Raises ValueError for a bad name."""

    def spec(raw: bytes) -> bytes:
        changed = msgspec.json.encode({**msgspec.json.decode(raw), "name": name})
        decode_spec(changed)
        return changed

    digest = task_digest(history.entry.tenant, name)
    batch, facts = batch_name(digest), []
    for kept in history.ledger.facts():
        fact = model.decode(kept.key, kept.value)
        if isinstance(fact, Part):
            fact = msgspec.structs.replace(fact, name=name, specs=[spec(raw) for raw in fact.specs])
        elif isinstance(fact, CommandFact) and fact.kind == "replace":
            fact.arguments["spec"] = spec(fact.arguments["spec"])
        facts.append(Kept(kept.key.replace(history.id.batch, batch, 1), model.encode(fact)))
    return History(slot_in(history.id.region, slot_of(digest)), batch, facts)
