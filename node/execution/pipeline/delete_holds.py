"""Decides whether so many rows would be deleted that the source is more likely incomplete.

A source that is being filled again, or that lacks a partition for a while, looks like one with many deletes. The run
then adds the doubt "emptied", and records its count as the *hold*. That doubt also ends when most rows are back.

A hold whose doubt was dismissed stays in the record until its rows may go. It says how many the user has confirmed.
"""

from msgspec.structs import replace

from collect_node.schema.spec import HOLD_DELETES_PERCENT, MIN_ROWS_TO_HOLD, Expectations
from node.execution.host.row_origins import DeleteCount, Provenance


def review_hold(before: Provenance, counted: DeleteCount, expect: Expectations, *, new_id: str) -> Provenance:
    """Decide whether a run's deletes are held back because too many rows are missing, and return the new provenance.

    It adds, keeps or removes the doubt "emptied" and its count, `hold`. A new doubt gets the dismissal id `new_id`.
    """
    doubts = dict(before.doubts)
    old_id = doubts.pop("emptied", "")
    held = before.hold or DeleteCount(missing=0, stored=0)
    if old_id and before.hold is None:  # a hold without a count means that all rows were missing
        held = DeleteCount(missing=counted.missing, stored=counted.missing)

    # The user has seen only the rows of the earlier hold, so its id must not confirm another large loss.
    further = DeleteCount(missing=counted.missing - held.missing, stored=counted.stored - held.missing)
    if _reaches_limit(further, expect):
        return replace(before, hold=counted, doubts=doubts | {"emptied": new_id})

    # New rows lower the share of the missing ones, but do not make the source any more complete.
    is_most_back = 2 * counted.missing < held.missing
    still_holds = _reaches_limit(held, expect) and not is_most_back
    if old_id and (still_holds or _reaches_limit(counted, expect)):
        return replace(before, hold=held)
    waits_for_other_doubts = bool(doubts) and not old_id
    return replace(before, hold=before.hold if waits_for_other_doubts else None, doubts=doubts)


def may_hold(before: Provenance, counted: DeleteCount, expect: Expectations) -> bool:
    """Check whether the deletes may be held back as too many, so that the job's own rows must be counted exactly.

    `counted` is a rough count, which may include the rows of other writers. These are never deleted.
    """
    return before.hold is not None or "emptied" in before.doubts or _reaches_limit(counted, expect)


def _reaches_limit(counted: DeleteCount, expect: Expectations) -> bool:
    if counted.missing <= 0:
        return False
    if counted.missing >= counted.stored:
        return expect.records != 0
    percent = expect.hold_deletes_percent or HOLD_DELETES_PERCENT
    return counted.stored >= MIN_ROWS_TO_HOLD and 100 * counted.missing >= percent * counted.stored
