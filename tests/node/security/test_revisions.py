"""The history of the settings is short, and loses no value."""

from node.security.revisions import HISTORY, UNSET, Revisions, conflicts, counting


def change(held: Revisions, node: str, lasts: float | None = None, **values: bytes) -> None:
    held.join([held.draft(values, node=node, who="", now=0, lasts=lasts)], 0)


def test_old_values_outlive_the_history_and_unset_keys_do_not_come_back() -> None:
    held = Revisions()
    change(held, "a", gone=b"1")
    stale = held.ordered
    change(held, "a", old=b"1")
    change(held, "a", 60, old=b"2")
    change(held, "a", gone=UNSET)
    for number in range(2 * HISTORY):
        change(held, "a", busy=b"%d" % number)
    assert held.join(stale, 0) == []
    assert len(held.ordered) == HISTORY + 4
    for now, old in ((59, b"2"), (60, b"1")):
        values = {key: revision.edits[key].value for key, revision in counting(held.ordered, now).items()}
        assert values == {"gone": UNSET, "old": old, "busy": b"199"}
    assert list(conflicts(held.ordered)) == []


def test_only_different_values_of_one_key_conflict() -> None:
    one, other = Revisions(), Revisions()
    change(one, "a", both=b"1", same=b"1", own=b"1")
    change(other, "b", both=b"2", same=b"1")
    one.join(other.ordered, 0)
    assert [(each.key, each.lost.node, each.won.node) for each in conflicts(one.ordered)] == [("both", "a", "b")]
