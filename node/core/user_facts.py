"""Turns what users ask for into facts: new tasks, and requests about existing ones such as pause, cancel or run.

Ids derive from the request, so a request that is repeated through another node has no further effect.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from node.spec.schedule import instant_name
from sharding.ids import TaskId, batch_name, ids_in
from sharding.slots import GROUP_LINES, SLOTS, group_digest, slot_in, slot_of, task_digest
from state import facts as model
from state.commands import Command, encode_command
from state.entries import Batch, TaskFacts
from state.envelope import Writer, chunk_by_size
from state.facts import Cleared, Fact, Part
from state.ledger import CHUNK_BYTES, Ledger

FactOf = tuple[str | None, str, Fact]

INSTANT = len("20130101T000000Z")
"""Length of what `instant_name` returns."""


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """The node that accepts a submit: its id, its writer, and the fingerprints of the roots that the specs use."""

    node: str
    writer: Writer
    roots: Mapping[str, str] = {}
    slots: int = SLOTS


class Submission(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of one submit that go into the same slot as one batch."""

    slot: int
    batch: str
    ids: list[str]
    specs: list[bytes]
    content: str
    name: str | None = None


def group(
    specs: Sequence[bytes], *, tenant: str, key: str, region: str, name: str | None = None, slots: int = SLOTS
) -> list[Submission]:
    """Divide a submit into groups. Task ids derive from tenant, key and line; for a named task from tenant, name and
    home region.
    """
    groups = []
    for number, start in enumerate(range(0, len(specs), GROUP_LINES)):
        part = list(specs[start : start + GROUP_LINES])
        digest = task_digest(tenant, name) if name else group_digest(tenant, key, number)
        slot, batch = slot_in(region, slot_of(digest, slots)), batch_name(digest)
        ids = ids_in(slot, batch, range(len(part)))
        content = hashlib.blake2b(b"\n".join(part), digest_size=12).hexdigest()
        groups.append(Submission(slot=slot, batch=batch, ids=ids, specs=part, content=content, name=name))
    return groups


def submit_facts(submission: Submission, origin: Origin, *, tenant: str, key: str, now_ms: int) -> list[FactOf]:
    """The facts that create the group's tasks."""
    facts: list[FactOf] = []
    start = 0
    fits = sum(map(len, submission.specs)) <= CHUNK_BYTES  # the usual case, and much cheaper to check
    for specs in [submission.specs] if fits else chunk_by_size(submission.specs, len, CHUNK_BYTES):
        part = Part(
            tenant=tenant,
            key=key,
            created_ms=now_ms,
            start=start,
            count=len(submission.specs),
            specs=specs,
            origin=origin.node,
            content=submission.content,
            name=submission.name,
            roots=dict(origin.roots),
        )
        facts.append((submission.batch, model.key_of("b", submission.batch, start, origin.writer), part))
        start += len(specs)
    return facts


def build_command_fact(
    ledger: Ledger,
    batch: str,
    indices: list[int],
    command: Command,
    *,
    writer: Writer,
    key: str,
    now_ms: int,
    by: str = "",
) -> FactOf:
    """Build the fact for a command about existing tasks. Its revision is one above all known ones about these tasks.

    `key`: the key of the user's request. Repeating the request gives the same fact; see `already_requested`.
    """
    tasks = ledger.batches[batch].tasks
    known = (fact.revision for index in indices if index in tasks for fact in tasks[index].commands)
    fact = encode_command(command, revision=1 + max(known, default=0), at_ms=now_ms, indices=indices, by=by)
    return (batch, model.key_of("w", batch, name_command(command.kind, key, indices), writer), fact)


def erase_letters(task: TaskId, facts: TaskFacts, ids: Iterable[str], *, writer: Writer, key: str) -> list[FactOf]:
    """Return the facts that take these dead letters off the list and delete their records. `key`: a unique word."""
    run = max(facts.runs, default=model.FIRST_RUN)
    return [
        (
            task.batch,
            model.key_of("x", task.batch, task.place, run, writer, f"{key}-{number}"),
            Cleared(chunk, erased=True),
        )
        for number, chunk in enumerate(chunk_by_size(sorted(ids), len, CHUNK_BYTES))
    ]


def name_command(kind: str, key: str, indices: list[int]) -> str:
    return hashlib.blake2b(f"{kind}|{key}|{indices}".encode(), digest_size=8).hexdigest()


def already_requested(batch: Batch, kind: str, key: str, indices: list[int]) -> bool:
    """Whether this request was already made, through any node."""
    return name_command(kind, key, indices) in batch.heard


def run_name(kind: str, tenant: str, key: str, *, now_ms: int, revision: int, known: Iterable[str] = ()) -> str:
    """The id of a run that a user starts: a timestamp, the revision of the wish, and a hash of the request's key.

    Run ids sort by age, because sinks let a later run replace an earlier one. So the timestamp is never before that
    of a run in `known`, even if a clock is wrong. For equal timestamps the revision decides.
    """
    digest = hashlib.blake2b(f"{tenant}|{key}".encode(), digest_size=6).hexdigest()
    instant = max(instant_name(now_ms), max(known, default="")[:INSTANT])
    return f"{instant}-{revision:06d}-{kind}-{digest}"
