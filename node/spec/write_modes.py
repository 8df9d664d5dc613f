"""Decides whether a run may write to a destination that has rows: go on, reload by key, ask or refuse.

`collect copy` learns what a destination holds by inspecting its sinks, and a node from the history of the task.

Invariant: the user's confirmation is not an input of the decision. It lets a run go on in the mode of its options, and
never changes that mode.
"""

import enum
import hashlib
import re
from dataclasses import dataclass

import msgspec

from collect_node.schema.spec import TaskSpec
from node.spec.streams import merge_stream_rules

FORMER_WRITER_NOTICE = "former-writer"
"""The kind of the warning that starting over has deleted no rows, because a deleted task has written there too."""
WINDOW_EFFECT = "read all rows again, and delete those that are now too old for its filter"
"""What a reload does to an incremental upsert whose filter uses now()."""
_LIST_OPTIONS = ("database", "schema", "table", "collection", "sheet", "function")
"""The options that tell two lists of targets at the same address apart."""


class Content(enum.StrEnum):
    """What a destination holds, from the view of the task or `collect copy` that is about to write there.

    The value is the phrase that describes it when the user is asked to confirm.
    """

    NOTHING = "no rows"
    OWN_COPY = "an earlier copy of this source"
    HISTORY = "rows that earlier runs have kept, and that the source may no longer have"
    EDITED = "rows that somebody else has added or changed since the last copy"
    OTHER_FILTER = "a copy of this source with another filter"
    OTHER_LIST = "the result of another list of targets"
    COMPLETE_COPY = "a complete copy of this source"
    """Only a run that copies a sample sees this. To any other run, such a copy is `OWN_COPY`."""
    FOREIGN = "data that is not known to be a copy of this source"

    @property
    def is_of_other_job(self) -> bool:
        return self in (Content.OTHER_FILTER, Content.OTHER_LIST, Content.COMPLETE_COPY, Content.FOREIGN)


class Decision(enum.Enum):
    """Whether a task or `collect copy` may write to one destination, or what the user must be asked first."""

    GO_ON = enum.auto()
    RELOAD = enum.auto()
    """Read all rows, update them by key, and keep the others."""
    ASK_MODE = enum.auto()
    ASK_REFRESH = enum.auto()
    ASK_DUPLICATES = enum.auto()
    ASK_DELETES = enum.auto()
    REFUSE = enum.auto()


@dataclass(frozen=True, kw_only=True)
class PlannedWrite:
    """What a run is about to do to one destination.

    Attributes:
        mode: "replace", "append" or "upsert".
        is_stated: The user has named this mode, or a key.
        refreshes: The run starts over and drops all rows, in any mode.
        lacks_cursor: The run is incremental, and has no cursor for this destination.
        deletes: The upsert deletes rows, by `on_delete` or its filter, and could delete those already there.
        is_blocked: The destination cannot be written in this mode.
        repeats_copy: A full copy without a stated mode would add its rows to its own earlier ones, as in a topic.

    """

    mode: str
    is_stated: bool
    content: Content
    refreshes: bool = False
    lacks_cursor: bool = False
    deletes: bool = False
    is_blocked: bool = False
    repeats_copy: bool = False


def decide_write(write: PlannedWrite) -> Decision:
    """Decide whether a run may write to a destination, must reload it by key, needs confirmation, or is refused."""
    drops_rows = write.refreshes or write.mode == "replace"
    rules = (
        (write.content is Content.NOTHING, Decision.GO_ON),
        (write.is_blocked and not write.refreshes, Decision.REFUSE),
        (write.mode == "replace" and write.is_stated, Decision.GO_ON),
        (drops_rows and write.content is Content.OWN_COPY, Decision.GO_ON),
        (write.refreshes, Decision.ASK_REFRESH),
        (write.mode == "replace", Decision.ASK_MODE),
        (write.repeats_copy, Decision.ASK_MODE),
        (write.mode == "append" and write.lacks_cursor, Decision.ASK_DUPLICATES),
        (write.deletes and (write.content.is_of_other_job or write.content is Content.EDITED), Decision.ASK_DELETES),
        (write.content.is_of_other_job and not write.is_stated, Decision.ASK_MODE),
        (write.lacks_cursor, Decision.RELOAD),
    )
    return next((decision for applies, decision in rules if applies), Decision.GO_ON)


def describe_question(write: PlannedWrite) -> str:
    """Say what the run would do, as a phrase that follows the word "would". Returns "" if there is nothing to ask."""
    verb = {"replace": "replace", "append": "add to", "upsert": "overwrite the rows with the same key in"}[write.mode]
    if write.repeats_copy:
        verb = "add all rows again to"
    effects = {
        Decision.ASK_MODE: f"{verb} {write.content}",
        Decision.ASK_REFRESH: f"start over and replace {write.content}",
        Decision.ASK_DUPLICATES: "append all rows, and may store some twice: it has no cursor for those in the sink",
        Decision.ASK_DELETES: f"delete the rows that it does not bring from {write.content}",
    }
    return effects.get(decide_write(write), "")


def find_stated_mode(spec: TaskSpec, stream: str, index: int) -> str:
    """Return the mode that the user has chosen for a stream in one sink; "" if it is implied."""
    rule = merge_stream_rules(spec, stream)
    if rule.mode in ("append", "replace", "upsert"):
        return rule.mode
    return str(spec.sink[index].get("mode") or ("upsert" if rule.key else ""))


def hash_filter(spec: TaskSpec) -> str:
    """Return a digest of the conditions that choose the rows of a task; "" if it has none."""
    conditions = [spec.source.get("filter"), *(table.get("where") for table in spec.transform)]
    encoded = msgspec.json.encode(list(filter(None, conditions)), order="deterministic")
    return hashlib.blake2b(encoded, digest_size=8).hexdigest() if any(conditions) else ""


def hash_target_list(spec: TaskSpec) -> str:
    """Return a digest of the place from which a task with `one_result` reads its targets; "" for any other task.

    The entries of a list are expected to change between runs, so they are no part of the digest. Neither is a query
    that selects them. All lists that are written into the task itself have the same digest.
    """
    if spec.targets is None or not spec.has_one_result:
        return ""

    source = spec.targets.source or {}
    address = str(source.get("url") or source.get("path") or "")
    if "://" in address:  # the login and the parameters, such as a signature, may differ in each call
        address = re.sub(r"(?<=://)[^/]*@|\?.*", "", address)
    encoded = msgspec.json.encode([address, *(source.get(option) or None for option in _LIST_OPTIONS)])
    return hashlib.blake2b(encoded, digest_size=8).hexdigest()


def is_other_list(earlier_digest: str, spec: TaskSpec) -> bool:
    """Check whether a result was made from another list of targets than the one that this task reads.

    Args:
        earlier_digest: What `hash_target_list` returned for the result. If it is "", the list is unknown, and counts
            as the same.
        spec: The task that is about to write there.

    """
    digest = hash_target_list(spec)
    return bool(earlier_digest and digest) and earlier_digest != digest
