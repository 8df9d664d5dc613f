"""The history of the settings is short, and loses no value."""

from node.security.revisions import UNSET, find_effective_revisions
from node.security.setting_history import MAX_HISTORY, Revisions


def add_revision(revisions: Revisions, node: str, lasts: float | None = None, **values: bytes) -> None:
    revisions.merge_records([revisions.draft_revision(values, node=node, who="", now=0, lasts=lasts)], 0)


def test_old_values_outlive_the_history_and_unset_keys_do_not_come_back() -> None:
    revisions = Revisions()
    add_revision(revisions, "a", gone=b"1")
    stale = revisions.ordered
    add_revision(revisions, "a", old=b"1")
    add_revision(revisions, "a", 60, old=b"2")
    add_revision(revisions, "a", gone=UNSET)
    for number in range(2 * MAX_HISTORY):
        add_revision(revisions, "a", busy=b"%d" % number)
    assert revisions.merge_records(stale, 0) == []
    assert len(revisions.ordered) == MAX_HISTORY + 4
    for now, old in ((59, b"2"), (60, b"1")):
        values = {
            key: revision.edits[key].value for key, revision in find_effective_revisions(revisions.ordered, now).items()
        }
        assert values == {"gone": UNSET, "old": old, "busy": b"199"}
    assert not revisions.conflicts


def test_only_different_values_of_one_key_conflict() -> None:
    local, other = Revisions(), Revisions()
    add_revision(local, "a", both=b"1", same=b"1", own=b"1")
    add_revision(other, "b", both=b"2", same=b"1")
    local.merge_records(other.ordered, 0)
    assert [(each.key, each.lost.node, each.won.node) for each in local.conflicts] == [("both", "a", "b")]


def test_only_the_last_change_of_the_losing_side_is_a_conflict() -> None:
    local, other = Revisions(), Revisions()
    for value in (b"1", b"2"):
        add_revision(local, "a", key=value)
    for value in (b"3", b"4", b"5"):
        add_revision(other, "b", key=value)
    local.merge_records(other.ordered, 0)
    assert [(each.lost.edits["key"].value, each.won.edits["key"].value) for each in local.conflicts] == [(b"2", b"5")]


def test_equal_changes_are_no_conflict_even_after_a_later_one() -> None:
    local, other = Revisions(), Revisions()
    add_revision(local, "a", key=b"1")
    add_revision(other, "b", key=b"1")
    local.merge_records(other.ordered, 0)
    add_revision(local, "a", key=b"2")
    assert not local.conflicts


def test_a_missed_revision_is_no_conflict() -> None:
    local, other = Revisions(), Revisions()
    for value in (b"1", b"2", b"3"):
        add_revision(local, "a", key=value)
    for index in (0, 2, 1):
        other.merge_records([local.ordered[index]], 0)
    assert not other.conflicts


def test_a_change_that_leaves_the_history_at_once_is_still_a_conflict() -> None:
    local, other = Revisions(), Revisions()
    add_revision(local, "a", key=b"1")
    add_revision(other, "b", key=b"2")
    for number in range(MAX_HISTORY):
        add_revision(other, "b", busy=b"%d" % number)
    local.merge_records(other.ordered, 0)
    assert [conflict.lost.node for conflict in local.conflicts] == ["a"]
