"""The decisions of the journal, without a database."""

import pytest

from collect_node.plugin import Checkpoint, Journal, Permanent, PositionMoved, RunSummary, SinkContext, TableChange


def make_shard(run: str, shard: str = "0", *, mode: str = "upsert", replaces: bool = False) -> SinkContext:
    return SinkContext(task="a", run=run, shard=shard, mode=mode, key=["id"], replaces=replaces)


def test_an_older_upsert_cannot_commit_after_a_newer_one_has_opened() -> None:
    journal = Journal[str]()
    journal.open_run(make_shard("9"), None)
    journal.open_run(make_shard("10"), None)
    with pytest.raises(Permanent, match="run 9 was superseded by run 10"):
        journal.commit_shard(make_shard("9"), None, None, Checkpoint(1))


def test_an_older_full_run_does_not_replace_the_rows_of_a_newer_upsert() -> None:
    journal = Journal[str]()
    assert journal.commit_shard(make_shard("1", replaces=True), "delete", None, Checkpoint(1)).is_staged
    assert not journal.commit_shard(make_shard("2"), "delete", None, Checkpoint(1)).is_staged
    assert journal.publish_run(RunSummary(task="a", run="1", shards=["0"], replaces=True), "delete", "t") is None


def test_shards_are_published_once_and_in_their_order() -> None:
    journal = Journal[str]()
    for key in ("b", "a"):
        shard = make_shard("1", key, mode="replace", replaces=True)
        journal.commit_shard(shard, None, None, Checkpoint(1))
        journal.stage_rows(shard, TableChange(table="t", rows=[key]))
    with pytest.raises(PositionMoved):
        journal.commit_shard(shard, None, None, Checkpoint(2))
    run = RunSummary(task="a", run="1", shards=["a", "b"], replaces=True)
    for expected in ((["a", "b"], True), ([], False)):
        assert [(change.rows, change.replaces) for change in journal.publish_run(run, None, "t") or ()] == [expected]
