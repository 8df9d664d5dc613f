"""Decides what a site does when the sink is not where its buffer expects it. The functions here change nothing."""

import enum

from msgspec.structs import replace

from node.execution.remote.deliveries import Mismatch, Published
from node.features.sites.uplink.buffer import Entry, LocalRun, Log, ResumeState

_CAUSE = "the site was restored from a disk image, was cloned, or was assigned this task again"
REBASED = (
    f"the sink has rows that the site did not know of: {_CAUSE}. It continues from the position of the sink, and "
    "reads the {records} rows of its buffer from the source again. If the source was restored too, run the task "
    "with --reload for this site"
)
ACCEPTED = (
    f"the sink has rows that the site did not know of: {_CAUSE}. Its source gives each row only once, so it "
    "delivers its whole buffer, and some rows may be stored twice"
)
RESTARTED = "the sink has rows from another installation of this site; a new run replaces them"
RELOADED = (
    "the source has discarded changes that the sink does not have, because the site was restored or cloned, has lost "
    "its buffer, or was assigned this task again. It loads all tables again. The sink keeps the rows that it keeps by "
    "design, but a history lacks those changes"
)
UNKNOWN_MASK_KEY = (
    "The site cannot check the mask_key of those rows. Unless its value is certainly the same, choose "
    "--full-refresh, or equal values get different hashes"
)
NOT_RELOADED = "it was not reloaded, because it has no key and its rows would be stored twice"
DISCARDED = (
    "the task has started over, and the sink did not take what the site had collected before. The site has discarded "
    "it (rows: {records}). What the source no longer has, such as the changes of a history, is missing"
)


class Verdict(enum.Enum):
    """What to do about a `Mismatch`. The value of a verdict that stops the delivery is the reason."""

    REBASE = "continue from the position of the sink"
    RESTART = "replace the site's rows, as each run of the task does"
    ACCEPT = "deliver the buffer all the same"
    BEHIND = "the sink has lost rows that this site has delivered; it was restored from a backup, or is another one"
    FOREIGN = "the sink has rows from another installation of this site, or from a deleted task of the same name"
    AHEAD = f"the sink has rows that the site does not know of, and the site cannot continue from them: {_CAUSE}"


def infer_publication(log: Log, first: Entry, mismatch: Mismatch) -> Published | None:
    """Return the lost answer to the first entry. The next run begins only after this one is published."""
    head = mismatch.head
    (generations, runs) = log.offsets
    is_passed = (mismatch.generation, mismatch.run) > (first.run.generation + generations, first.run.number + runs)
    if first.kind == "publish" and is_passed and mismatch.after == log.head:
        return Published(first.id, has_records=head.id == log.head and mismatch.is_published and head.records > 0)
    return None


def judge_mismatch(log: Log, mismatch: Mismatch, state: ResumeState | None, *, replayable: bool) -> Verdict:
    """Decide what the site does about a mismatch. `state`: the state of the sink's head, if the site can read it."""
    head = mismatch.head
    run = log.run
    is_newest = (mismatch.generation, mismatch.run) <= (log.generation + log.offsets[0], log.last_run + log.offsets[1])
    # The sink has fewer commits than it has confirmed, or it has the right head but not the expected publication.
    if head.sequence < log.sequence or (head.id == log.head and is_newest):
        return Verdict.BEHIND

    # From here on, the sink has commits that the site does not know of.
    if state is not None and state.definition[0] != log.created_ms:  # they are from another task
        return Verdict.FOREIGN
    if not replayable:
        return Verdict.ACCEPT
    if state is None:  # they are from another installation of the site
        replaces_all_rows = run and run.run.task_mode == "full" and run.run.replaces
        return Verdict.RESTART if replaces_all_rows else Verdict.FOREIGN

    # The state is that of the head. It is of no use if a new generation has begun in the sink since, or a new run while
    # the head's run was unpublished. `shards` is None if the positions were too large to send.
    is_last = mismatch.generation == head.generation and (mismatch.is_published or mismatch.run == head.run)
    can_take_over = state.shards is not None and state.run.task_mode != "range"
    return Verdict.REBASE if is_last and can_take_over else Verdict.AHEAD


def can_reload(log: Log) -> bool:
    """Check whether reading all rows again stores none of them twice, unless each run does so."""
    run = log.run.run if log.run else None
    return (
        run is None or run.changes or run.task_mode == "full" or (run.task_mode, run.mode) == ("incremental", "upsert")
    )


def build_rebased_log(log: Log, mismatch: Mismatch, state: ResumeState | None) -> Log:
    """Build the log of a site that has delivered exactly what the sink has."""
    head = mismatch.head
    onto = Log(created_ms=log.created_ms, generation=mismatch.generation, last_run=mismatch.run)
    onto.head = head.id
    onto.sequence = head.sequence
    onto.sink_generation = mismatch.generation
    onto.has_begun = True
    if state is not None:
        onto.delivered = replace(state.run, generation=head.generation, number=head.run)
        onto.run = LocalRun("", onto.delivered, is_published=mismatch.is_published or state.is_replay)
        onto.has_published = onto.run.is_published
    return onto


def compute_offsets(log: Log, first: Entry, mismatch: Mismatch) -> tuple[int, int]:
    """Return the offsets with which the sink takes this entry as part of its newest generation and of a new run."""
    generations, runs = log.offsets
    return max(generations, mismatch.generation - first.run.generation), max(runs, mismatch.run + 1 - first.run.number)
