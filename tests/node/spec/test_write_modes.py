"""The rules of `decide_write` hold for every combination of its facts."""

import itertools

from node.spec.write_modes import Content, Decision, PlannedWrite, decide_write, describe_question

FLAGS = ("is_stated", "refreshes", "lacks_cursor", "deletes", "is_blocked")
WRITES = [
    PlannedWrite(mode=mode, content=content, **dict(zip(FLAGS, values, strict=True)))
    for mode, content in itertools.product(("replace", "append", "upsert"), Content)
    for values in itertools.product((False, True), repeat=len(FLAGS))
]
UNASKED = (Decision.GO_ON, Decision.RELOAD)


def test_only_a_stated_replacement_drops_rows_that_the_source_cannot_give_again() -> None:
    for write in WRITES:
        if (write.refreshes or write.mode == "replace") and decide_write(write) in UNASKED:
            is_meant = write.is_stated and write.mode == "replace"
            assert is_meant or write.content in (Content.NOTHING, Content.OWN_COPY), write


def test_an_ordinary_run_with_a_stated_mode_is_asked_only_about_duplicates() -> None:
    for write in WRITES:
        if write.is_stated and not (write.refreshes or write.deletes or write.is_blocked):
            may_repeat = write.mode == "append" and write.lacks_cursor and write.content is not Content.NOTHING
            assert bool(describe_question(write)) is may_repeat, write


def test_the_rows_of_another_job_need_a_stated_mode() -> None:
    assert all(write.is_stated for write in WRITES if write.content.is_of_other_job and decide_write(write) in UNASKED)
