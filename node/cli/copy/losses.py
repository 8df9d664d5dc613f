"""Decides what a copy would destroy in its destinations, so that the command can ask first.

A copy replaces its own earlier result without a question, if that is still as it was left and the source could give it
again. The identity in a sink says which source was copied there, and whether the copy keeps the rows that its source
has deleted. The inspection says whether somebody else has written there since.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from collect_node.schema.losses import Loss
from node.cli.copy import files
from node.cli.copy.report import describe_sink
from node.execution.jobs.inspection import InspectedSink
from node.execution.pipeline.sink_check import TaskIdentity

RELOAD = "to load all rows again by key and keep the others, use --reload without --full-refresh"
MIXED_GENERATIONS = "an earlier copy has started over in some of the tables, or has not finished doing so"


class Risk(enum.StrEnum):
    """Why the command asks. The value is the effect that it shows."""

    REPLACES_FOREIGN = "the copy would replace data that is not an earlier copy of this source"
    UPDATES_FOREIGN = "the copy would update the rows with the same key in data that is no earlier copy of this source"
    REPLACES_WHOLE = "the sample of --limit would replace a complete copy of this source"
    UPDATES_WHOLE = "the sample of --limit would be mixed into a complete copy of this source"
    EDITED = "the copy would replace rows that somebody else has added or changed since the last copy"
    CURSOR_LOST = (
        "the copy would start over and drop the rows that the source no longer has, because the cursor of the earlier "
        "copy was lost, or belongs to a command with other options or another version of its function"
    )
    TRANSFORMS_AGAIN = (
        "the copy would update all rows by key, and delete those that fail its filter, because the cursor of the "
        "earlier copy was lost, or belongs to a command with other options or another version of its function"
    )
    REPEATS = (
        "the copy would send all rows a second time, because the cursor of the earlier copy was lost, or belongs to a "
        "command with other options"
    )
    DROPS_KEPT = (
        "the copy would drop the rows that earlier copies have kept although the source no longer has them, and any "
        "that others have added"
    )


@dataclass(frozen=True, kw_only=True)
class CopyIntent:
    """What a call is about to do.

    Attributes:
        request: The `TaskIdentity.request` that a copy of this source leaves.
        other_request: That of `CopyJob.other_origin`.
        is_sample: It has `--limit`.
        starts_over: It does not continue from the state of an earlier call.
        replaces: It starts over, and its result takes the place of all rows.
        means_to_replace: The user has asked for that. Otherwise the state of the sinks leaves no other way.
        lacks_cursor: It is incremental, and cannot continue from its state.
        has_transforms: It has a filter or another transform.
        follows: Its source captures changes.
        keeps_history: It adds to a history of changes even if it starts over.

    """

    request: str
    replaces: bool
    other_request: str = ""
    is_sample: bool = False
    starts_over: bool = False
    means_to_replace: bool = True
    lacks_cursor: bool = False
    has_transforms: bool = False
    follows: bool = False
    keeps_history: bool = False


def list_losses(sinks: Sequence[InspectedSink], intent: CopyIntent) -> list[Loss]:
    """Return one loss for each kind of risk, with the destinations that it concerns."""
    tables: dict[Risk, list[str]] = {}
    for sink in sinks:
        if risk := _find_risk(sink, intent):
            tables.setdefault(risk, []).append(describe_sink(sink.table))
    return [
        Loss(effect=risk.value, tables=tuple(names), alternative=_offer_alternative(risk, sinks, intent))
        for risk, names in tables.items()
    ]


def _find_risk(sink: InspectedSink, intent: CopyIntent) -> Risk | None:
    if not sink.content.has_records:
        return None
    identity = sink.identity
    is_other = identity is not None and identity.request == intent.other_request
    is_own = identity is not None and (identity.request == intent.request or (is_other and not intent.is_sample))
    if sink.is_log:
        return Risk.REPEATS if is_own and intent.lacks_cursor else None
    replaces = intent.replaces or (intent.starts_over and sink.is_always_replaced)
    if identity is not None and is_own:
        return _find_own_risk(sink, identity, intent, replaces=replaces)
    if files.find_target(sink.table.get("path")):  # a single file has a receipt, which the copier checks
        return None
    deletes_earlier_copy = identity is not None and not sink.keeps_rows  # by `on_delete`
    if (replaces or deletes_earlier_copy) and sink.can_replace:
        return Risk.REPLACES_WHOLE if is_other else Risk.REPLACES_FOREIGN
    is_added = sink.can_replace and sink.table.get("mode") == "append"  # Redis overwrites a hash in any mode
    if is_added:
        return None
    return Risk.UPDATES_WHOLE if is_other else Risk.UPDATES_FOREIGN


def _find_own_risk(sink: InspectedSink, identity: TaskIdentity, intent: CopyIntent, *, replaces: bool) -> Risk | None:
    """Find the risk for an earlier copy of the same source. `replaces`: the call replaces the rows of this sink."""
    if intent.lacks_cursor and identity.run and replaces:
        return Risk.CURSOR_LOST
    if intent.lacks_cursor and intent.has_transforms and not replaces:
        return Risk.TRANSFORMS_AGAIN
    if not sink.can_replace:
        return None
    is_forced = intent.replaces and not intent.means_to_replace
    if replaces and not intent.keeps_history and (identity.keeps_rows or is_forced):
        return Risk.DROPS_KEPT
    if replaces and sink.content.is_foreign and not files.find_target(sink.table.get("path")):
        return Risk.EDITED
    return Risk.EDITED if sink.is_edited and (replaces or not sink.keeps_rows) else None


def _offer_alternative(risk: Risk, sinks: Sequence[InspectedSink], intent: CopyIntent) -> str | None:
    if intent.keeps_history:
        return "a history of changes in this folder is kept, and added to"
    if risk in (Risk.REPLACES_WHOLE, Risk.UPDATES_WHOLE):
        return "to keep it, write the sample to another table or file"
    if risk is Risk.TRANSFORMS_AGAIN:
        return "--reload does that without a question, and --full-refresh replaces all rows"
    if risk in (Risk.UPDATES_FOREIGN, Risk.REPEATS) or intent.follows:
        return None
    if not (intent.replaces and any(sink.keeps_rows for sink in sinks)):
        has_keys = all(sink.can_upsert and not sink.upserts for sink in sinks)
        return "to update the rows by key and keep the others, add --key COLUMN" if has_keys else None
    return None if explain_reload_obstacle(sinks) else RELOAD


def list_upserted_tables(sinks: Sequence[InspectedSink]) -> list[InspectedSink]:
    """List the destinations with rows that an upsert keeps, and that a new generation would delete."""
    return [
        sink for sink in sinks if sink.upserts and sink.keeps_rows and sink.can_replace and sink.content.has_records
    ]


def has_mixed_generations(sinks: Sequence[InspectedSink]) -> bool:
    """Check whether any next run must replace some rows: the sinks differ, or a start-over was left unfinished."""
    newest = max(sink.generation for sink in sinks)
    kept = [sink.content.history for sink in sinks if sink.content.has_records and not sink.is_always_replaced]
    return any(history.run and history.generation < newest for history in kept)


def explain_reload_obstacle(sinks: Sequence[InspectedSink]) -> str:
    """Say why all rows cannot be loaded again by key; "" if they can."""
    if appending := [sink for sink in sinks if sink.keeps_rows and not sink.upserts]:
        return f"{describe_sink(appending[0].table)} has no key, so its rows would be doubled"
    return MIXED_GENERATIONS if has_mixed_generations(sinks) else ""
