"""Turns what users ask for into facts: new tasks, and requests about existing ones such as pause, cancel or run.

Ids derive from the request, so a request that is repeated through another node has no further effect.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from pyroaring import BitMap

from node.spec.edits import apply_spec_changes
from node.spec.schedule import format_run_instant
from sharding.ids import TaskId, derive_submission_id, format_task_ids
from sharding.slots import GROUP_LINES, SLOTS, digest_to_slot, hash_submission, hash_task_name, make_slot
from state import facts as model
from state import merge
from state.commands import Command, Edit, build_author, encode_bulk_command, encode_command
from state.entries import SubmissionFacts, TaskFacts
from state.envelope import Writer, chunk_by_size, get_writer_node
from state.facts import AwaitedTaskBatch, ClearedLetters, Fact, FactKind, SubmitPart
from state.ledger import CHUNK_BYTES, Ledger

FactWrite = tuple[str | None, str, Fact]

TIMESTAMP_LENGTH = len("20130101T000000Z")
"""Length of what `format_run_instant` returns."""


class SubmitOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """Where a submit comes from, and what is stored along with its tasks.

    `checkpoint_key`, `batch` (the name of a task batch), `message_id`, `awaited` and `who` are copied into the fields
    of `SubmitPart` with the same names.

    Attributes:
        node: The node of the tasks' `Home`.
        writer: The writer of the replica that stores the submit.
        roots: The folders of the tasks' `Home`, as fingerprints by root name.

    """

    node: str
    writer: Writer
    roots: Mapping[str, str] = {}
    slots: int = SLOTS
    checkpoint_key: str = ""
    batch: str = ""
    message_id: str = ""
    awaited: AwaitedTaskBatch | None = None
    who: str = ""


class Submission(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of one submit that are stored together, in one slot.

    Attributes:
        ids: The ids of these tasks.
        content: A hash of the specs as the client has sent them, which reveals a key that is reused with other specs.
        is_delayed: The node has computed the `schedule` of the specs from a delay, so a repeat has a later one.

    """

    slot: int
    id: str = msgspec.field(name="batch")
    ids: list[str]
    specs: list[bytes]
    content: str
    name: str | None = None
    is_delayed: bool = False


def split_submit(
    specs: Sequence[bytes], *, tenant: str, key: str, region: str, name: str | None = None, slots: int = SLOTS
) -> list[Submission]:
    """Divide a submit into submissions. Task ids derive from tenant, key and line; for a named task from tenant, name
    and home region.
    """
    submissions = []
    for number, start in enumerate(range(0, len(specs), GROUP_LINES)):
        part = list(specs[start : start + GROUP_LINES])
        digest = hash_task_name(tenant, name) if name else hash_submission(tenant, key, number)
        slot = make_slot(region, digest_to_slot(digest, slots))
        submission_id = derive_submission_id(digest)
        ids = format_task_ids(slot, submission_id, range(len(part)))
        content = hash_specs(part)
        submissions.append(Submission(slot=slot, id=submission_id, ids=ids, specs=part, content=content, name=name))
    return submissions


def hash_specs(specs: Sequence[bytes]) -> str:
    """Compute the `content` of a submission with these canonical specs."""
    return hashlib.blake2b(b"\n".join(specs), digest_size=12).hexdigest()


def build_submit_facts(
    submission: Submission, origin: SubmitOrigin, *, tenant: str, key: str, now_ms: int
) -> list[FactWrite]:
    """Return the facts that create the submission's tasks: one `SubmitPart` for each `CHUNK_BYTES` of specs."""
    facts: list[FactWrite] = []
    start = 0
    fits = sum(map(len, submission.specs)) <= CHUNK_BYTES  # the usual case, and much cheaper to check
    for specs in [submission.specs] if fits else chunk_by_size(submission.specs, len, CHUNK_BYTES):
        part = SubmitPart(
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
            checkpoint_key=origin.checkpoint_key,
            batch=origin.batch,
            message_id=origin.message_id,
            awaited=origin.awaited,
            who=origin.who if submission.name else "",
        )
        facts.append((submission.id, model.make_fact_key(FactKind.SUBMIT, submission.id, start, origin.writer), part))
        start += len(specs)
    return facts


def build_command_fact(
    ledger: Ledger,
    submission: str,
    indices: list[int],
    command: Command,
    *,
    writer: Writer,
    key: str,
    now_ms: int,
    by: str = "",
    who: str = "",
    after: int = 0,
) -> FactWrite:
    """Build the fact for a command about existing tasks. Its revision is one above all known ones about these tasks.

    Args:
        key: The key of the user's request. Repeating the request gives the same fact; see `is_duplicate_command`.
        who: The name of the user's token, or "" for a command of the mesh itself.
        after: A revision that is known from elsewhere, and that the new one must also exceed.

    """
    known = [fact for index in indices for fact in ledger.submissions[submission].list_commands(index)]
    if isinstance(command, Edit) and len(indices) == 1:
        command = _attach_base(ledger, submission, indices[0], command)
    revision = 1 + max([after, *(fact.revision for fact in known)])
    author = build_author(who, get_writer_node(writer), known)
    fact = encode_command(command, revision=revision, at_ms=now_ms, indices=indices, by=by, author=author)
    return (
        submission,
        model.make_fact_key(FactKind.COMMAND, submission, derive_command_name(command.kind, key, indices), writer),
        fact,
    )


def build_bulk_command_fact(
    ledger: Ledger,
    submission: str,
    indices: BitMap,
    command: Command,
    *,
    writer: Writer,
    key: str,
    now_ms: int,
    who: str = "",
) -> FactWrite:
    """Build one fact for a command about any number of a submission's tasks; see `CommandFact.bits`.

    The revision, `key` and `who` are as in `build_command_fact`. For `is_duplicate_command`, the indices are empty: a
    repeated request may select other tasks.
    """
    fact = encode_bulk_command(
        command, ledger.submissions[submission], indices, at_ms=now_ms, who=who, node=get_writer_node(writer)
    )
    fact_key = model.make_fact_key(FactKind.COMMAND, submission, derive_command_name(command.kind, key, []), writer)
    return submission, fact_key, fact


def _attach_base(ledger: Ledger, submission: str, index: int, edit: Edit) -> Edit:
    """Return the edit with the spec and generation that it starts from, for merging it with concurrent edits."""
    desired = merge.merge_commands(ledger.submissions[submission].list_commands(index))
    spec = apply_spec_changes(ledger.get_spec(submission, index), desired).current
    base = msgspec.json.encode(spec, order="deterministic")
    return msgspec.structs.replace(edit, base=base, base_generation=desired.generation, known_edits=desired.edit_count)


def build_erase_facts(
    task: TaskId, facts: TaskFacts, ids: Iterable[str], *, writer: Writer, key: str
) -> list[FactWrite]:
    """Return the facts that erase these dead letters, so that they are no longer listed and their records are deleted.

    `key` must be unique, because it becomes part of the keys of these facts.
    """
    run = max(facts.runs, default=model.FIRST_RUN)
    return [
        (
            task.submission,
            model.make_fact_key(
                FactKind.CLEARED_LETTERS, task.submission, task.task_index, run, writer, f"{key}-{number}"
            ),
            ClearedLetters(chunk, erased=True),
        )
        for number, chunk in enumerate(chunk_by_size(sorted(ids), len, CHUNK_BYTES))
    ]


def derive_command_name(kind: str, key: str, indices: list[int]) -> str:
    return hashlib.blake2b(f"{kind}|{key}|{indices}".encode(), digest_size=8).hexdigest()


def is_duplicate_command(submission: SubmissionFacts, kind: str, key: str, indices: list[int]) -> bool:
    """Check whether this request was already made, through any node."""
    return derive_command_name(kind, key, indices) in submission.command_names


def derive_run_id(kind: str, tenant: str, key: str, *, now_ms: int, revision: int, known: Iterable[str] = ()) -> str:
    """Return the id of a run that a user starts: a timestamp, the command's revision, and a hash of the request's key.

    Run ids sort by age, because sinks let a later run replace an earlier one. So the timestamp is never before that of
    a run in `known`, even if a clock is wrong. For equal timestamps the revision decides.
    """
    instant = max(format_run_instant(now_ms), max(known, default="")[:TIMESTAMP_LENGTH])
    return f"{instant}-{revision:06d}-{kind}-{hash_run_key(tenant, key)}"


def hash_run_key(tenant: str, key: str) -> str:
    return hashlib.blake2b(f"{tenant}|{key}".encode(), digest_size=6).hexdigest()
