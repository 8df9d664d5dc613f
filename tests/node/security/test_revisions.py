"""The history of the settings is short, and loses no value."""

from node.security.revisions import MAX_HISTORY, UNSET, Revisions, find_effective_revisions, find_revision_conflicts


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
    assert list(find_revision_conflicts(revisions.ordered)) == []


def test_only_different_values_of_one_key_conflict() -> None:
    local, other = Revisions(), Revisions()
    add_revision(local, "a", both=b"1", same=b"1", own=b"1")
    add_revision(other, "b", both=b"2", same=b"1")
    local.merge_records(other.ordered, 0)
    assert [(each.key, each.lost.node, each.won.node) for each in find_revision_conflicts(local.ordered)] == [
        ("both", "a", "b")
    ]
