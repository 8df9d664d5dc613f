"""A run that waits for an earlier run starts from its cursor, and leaves out what it has covered."""

import pytest

from collect_node.plugin import ShardPlan, Since
from node.core.protocol.jobs import Counts, DeadLetter
from state import merge
from state.facts import FIRST_RUN
from tests.node.core.harness import Desk, spec


@pytest.fixture
def desk() -> Desk:
    desk = Desk()
    desk.join()
    return desk


def test_a_range_that_the_previous_run_covered_is_not_collected_again(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="range", range={"field": "day", "from": 0, "to": 30}))
    desk.wish(task, "run", run="second")
    desk.plan(desk.one("plan"), "x", x=(0, 30))
    desk.step()
    desk.end(desk.one("shard"), written=30)
    desk.step()
    desk.end(desk.one("publish"))
    desk.step()
    assert desk.waiting("plan") == []
    desk.end(desk.one("publish"))
    desk.step()
    assert desk.state(task, "second") == "succeeded"


def test_the_cursor_of_the_run_before_is_known(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    desk.wish(task, "run", run="second")
    desk.plan(desk.one("plan"), "x")
    desk.step()
    desk.end(desk.one("shard"), high=50, written=1)
    desk.step()
    desk.end(desk.one("publish"))
    plan = desk.one("plan")
    assert plan.since is not None
    assert (plan.key.run, plan.since.value) == ("second", 50)


def test_it_begins_with_the_end_of_the_run_before_and_not_later(desk: Desk) -> None:
    (task,) = desk.submit(spec("many"))
    desk.wish(task, "run", run="second")
    desk.end(desk.one("plan"), "failed", error="x", code="x", retryable=False)
    assert desk.one("plan").key.run == "second"
    assert desk.state(task) == "failed"


def fail(desk: Desk, code: str = "io") -> None:
    desk.plan(desk.one("plan"), "x")
    desk.step()
    desk.end(desk.one("shard"), "failed", error="down", code=code, retryable=False)
    desk.step()


def collect(desk: Desk, high: int | None) -> None:
    desk.plan(desk.one("plan"), "x")
    desk.step()
    desk.end(desk.one("shard"), written=int(high is not None), high=high)
    desk.step()
    desk.end(desk.one("publish"))
    desk.step()


def test_the_retry_of_a_run_that_a_later_one_has_made_good_collects_nothing_twice(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    fail(desk)
    desk.wish(task, "run", run="second")
    collect(desk, high=50)
    desk.wish(task, "retry", run="third", origin=FIRST_RUN)
    plan = desk.one("plan")
    assert plan.since is not None
    assert (plan.since.value, plan.sink_run) == (50, "third")


def test_a_retry_continues_the_failed_run_if_no_later_run_replaced_it(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    fail(desk)
    desk.wish(task, "retry", run="second", origin=FIRST_RUN)
    desk.step()
    assert [job.sink_run for job in desk.waiting("shard")] == [FIRST_RUN]


@pytest.mark.parametrize(("other", "kind"), [((0, 20), "plan"), ((30, 40), "shard")])
def test_a_retry_continues_a_failed_range_if_no_later_run_covers_part_of_it(
    desk: Desk, other: tuple[int, int], kind: str
) -> None:
    (task,) = desk.submit(spec("many", mode="range", range={"field": "day", "from": 0, "to": 30}))
    fail(desk)
    desk.wish(
        task,
        "replace",
        spec=spec("many", mode="range", range={"field": "day", "from": other[0], "to": other[1]}),
        generation=0,
    )
    desk.wish(task, "run", run="second")
    desk.plan(desk.one("plan"), "x", x=other)
    desk.step()
    desk.end(desk.one("shard"), written=1)
    desk.step()
    desk.end(desk.one("publish"))
    desk.step()
    whole = spec("many", mode="range", range={"field": "day", "from": 0, "to": 30})
    desk.wish(task, "replace", spec=whole, generation=0)
    desk.wish(task, "retry", run="third", origin=FIRST_RUN)
    desk.step()
    job = desk.one(kind)
    assert job.ranges == (((20, 30),) if kind == "plan" else ((0, 30),))


def test_a_retry_after_a_new_spec_is_planned_again(desk: Desk) -> None:
    (task,) = desk.submit(spec("many"))
    fail(desk)
    desk.wish(task, "replace", spec=spec("many", priority=3), generation=1)
    desk.wish(task, "retry", run="second", origin=FIRST_RUN)
    desk.step()
    assert desk.one("plan").sink_run == "second"


def since(desk: Desk) -> tuple[object, bool]:
    bound = desk.one("plan").since
    assert bound is not None
    return bound.value, bound.inclusive


def test_a_first_run_that_finds_nothing_leaves_its_start_to_the_next(desk: Desk) -> None:
    sink = [{"plugin": "s"}]
    (task,) = desk.submit(spec("many", mode="incremental", incremental={"field": "d", "start": 7}, sink=sink))
    assert since(desk) == (7, True)
    for name, high, then in (
        ("second", None, (7, True)),
        ("third", 7, (7, False)),
        ("fourth", None, (7, False)),
    ):
        collect(desk, high=high)
        desk.wish(task, "run", run=name)
        assert since(desk) == then


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_retry_knows_the_highest_value_of_the_attempts_before(desk: Desk, plugin: str) -> None:
    """Otherwise records of a source that sends the newest first would be collected again."""
    (task,) = desk.submit(spec(plugin, mode="incremental", incremental={"field": "id"}))
    kind = {"solo": "solo", "many": "shard"}[plugin]
    if plugin == "many":
        desk.plan(desk.one("plan"), "x")
        desk.step()
    desk.end(desk.one(kind), "failed", error="down", retryable=False, position=3, high=50, written=3)
    desk.step()
    desk.wish(task, "retry", run="second", origin=FIRST_RUN)
    desk.step()
    job = desk.one(kind)
    assert (job.resume, job.high) == (3, 50)
    desk.end(job, written=9, high=50)
    desk.step()
    for publish in desk.waiting("publish"):
        desk.end(publish)
    fact = desk.run_fact(task, "second")
    assert fact is not None
    assert (fact.state, fact.cursor) == ("succeeded", 50)


def test_an_incremental_run_without_a_cursor_value_is_not_published(desk: Desk) -> None:
    """The next run would collect it all again."""
    (task,) = desk.submit(spec("many", mode="incremental", incremental={"field": "wrong"}))
    desk.plan(desk.one("plan"), "x", "y")
    desk.step()
    for job in desk.waiting("shard"):
        desk.end(job, written=5)
    desk.step()
    assert desk.waiting("publish") == []
    fact = desk.run_fact(task)
    assert fact is not None
    assert (fact.state, "'wrong'" in fact.error) == ("failed", True)


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_cursor_stays_text_if_the_first_ids_look_like_numbers(desk: Desk, plugin: str) -> None:
    """The first commit reported numbers. A numeric cursor would never match text."""
    (task,) = desk.submit(spec(plugin, mode="incremental", incremental={"field": "id"}))
    kind = {"solo": "solo", "many": "shard"}[plugin]
    if plugin == "many":
        desk.plan(desk.one("plan"), "x")
        desk.step()
    job = desk.one(kind)
    desk.end(job, "progress", position=3, high="1002", written=3)
    desk.step()
    desk.end(job, position=90, high="Z999", written=90)
    desk.step()
    for publish in desk.waiting("publish"):
        desk.end(publish)
    fact = desk.run_fact(task, FIRST_RUN)
    assert fact is not None
    assert fact.cursor == "Z999"


def test_what_a_published_run_has_noted_is_told_to_the_next_one(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="incremental"))
    for run, notes in (
        ("second", {"a": [5, "x"]}),
        ("third", {"a": [7, "y"], "b": [1, "z"]}),
        ("fourth", {"b": 0}),
    ):
        desk.wish(task, "run", run=run)
        desk.end(desk.one("plan"), "planned", plans=(ShardPlan(key="x"),), notes=notes)
        desk.step()
        failed = run == "fourth"
        desk.end(desk.one("shard"), "failed" if failed else "done", retryable=False)
        desk.step()
        if not failed:
            desk.end(desk.one("publish"))
            desk.step()
    assert desk.one("plan").notes == {"a": [7, "y"], "b": [1, "z"]}
    assert desk.one("plan").since is None


def test_the_fields_of_published_runs_are_known_to_the_next_one(desk: Desk) -> None:
    (task,) = desk.submit(spec(transform=[{"plugin": "t"}]))
    for run, state, fields in (
        ("second", "done", {"": ["id", "town"]}),
        ("third", "failed", {"": ["lost"]}),
        ("fourth", "done", {"": ["size"], "other": ["id"]}),
    ):
        desk.end(desk.one("solo"), state, retryable=False, counts=Counts(3, 3, fields=fields))
        desk.step()
        desk.wish(task, "run", run=run)
    assert desk.one("solo").known == {"": ["id", "town", "size"], "other": ["id"]}


def test_a_field_is_stored_with_one_shard_only(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", transform=[{"plugin": "t"}]))
    desk.plan(desk.one("plan"), "x", "y", "z")
    desk.step()
    for job, names in zip(desk.waiting("shard"), (["id"], ["id"], ["id", "size"]), strict=True):
        for state in ("progress", "done"):
            desk.end(job, state, counts=Counts(1, 1, fields={"": names}))
    desk.step()
    desk.end(desk.one("publish"))
    desk.step()
    fact = desk.run_fact(task)
    assert fact is not None
    assert fact.totals.fields == {"": ["id", "size"]}
    batch, place = desk.batch(task)
    (run,) = batch.tasks[place].runs.values()
    stored = [ended.totals.fields for ended in run.ended.values()]
    assert sorted(stored, key=str) == [{"": ["id"]}, {"": ["size"]}, {}]


def test_a_covered_range_is_planned_again_if_the_source_may_have_more(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="range", range={"field": "day", "from": 0, "to": 30}))
    desk.end(desk.one("plan"), "planned", plans=(ShardPlan(key="x", covers=(0, 30)),), notes={"a": 1})
    desk.step()
    desk.end(desk.one("shard"), written=30)
    desk.step()
    desk.end(desk.one("publish"))
    desk.wish(task, "run", run="second")
    plan = desk.one("plan")
    assert (plan.ranges, plan.notes) == ((), {"a": 1})
    desk.plan(plan)
    desk.step()
    desk.end(desk.one("publish"))
    desk.step()
    assert desk.state(task, "second") == "succeeded"


@pytest.mark.parametrize(
    ("failing", "published", "missing"),
    [("b", ("c",), ((0, 10),)), ("c", ("a", "b"), ((10, 20),)), ("late", (), ((0, 20),))],
)
def test_a_part_of_a_range_is_covered_by_all_its_shards_or_not_at_all(
    desk: Desk, failing: str, published: tuple[str, ...], missing: tuple[tuple[int, int], ...]
) -> None:
    (task,) = desk.submit(spec("many", mode="range", range={"field": "day", "from": 0, "to": 20}))
    desk.plan(desk.one("plan"), "a", "b", "c", *["late"] * (failing == "late"), a=(0, 10), b=(0, 10), c=(10, 20))
    desk.step()
    for job in desk.waiting("shard"):
        desk.end(job, "failed" if job.key.shard == failing else "done", retryable=False, error="down")
    desk.step()
    if published:
        assert desk.one("publish").shards == published
        desk.end(desk.one("publish"))
    desk.step()
    assert desk.state(task) == "failed"
    desk.wish(task, "run", run="second")
    assert desk.one("plan").ranges == missing


# ---- sources that continue


def test_a_source_without_a_field_continues_where_the_last_run_ended(desk: Desk) -> None:
    (task,) = desk.submit(spec("solo", mode="incremental"))
    first = desk.one("solo")
    assert first.since is None
    desk.end(first, position={"offset": 7}, written=3)
    for run, position in (("2", None), ("3", {"offset": 5}), ("4", None)):
        desk.wish(task, "run", run=run)
        desk.step()
        job = desk.one("solo")
        assert job.since == Since("", {"offset": 5 if run == "4" else 7})
        assert (job.replaces, job.sink_run) == (False, run)
        desk.end(job, position=position)
        desk.step()


@pytest.mark.parametrize("state", ["done", "failed"])
def test_a_replay_of_dead_letters_does_not_move_it(desk: Desk, state: str) -> None:
    """The positions of a replay are numbers of letters."""
    (task,) = desk.submit(spec("solo", mode="incremental"))
    letter = DeadLetter(shard="0", stream="", position=["p", 0, 0], step="s", code="c", reason="r", record={"a": 1})
    desk.end(desk.one("solo"), position="p", letters=(letter,), counts=Counts(read=2, written=1, dead=1))
    desk.step()
    batch, place = desk.batch(task)
    listed = [{"id": letter.id, "record": {"a": 1}} for _, letter in merge.letters_of(batch.tasks[place])]
    desk.wish(task, "letters", run="2", letters=listed)
    desk.step()
    desk.end(desk.one("shard"), state, position=1, retryable=False)
    desk.step()
    for publish in desk.waiting("publish"):
        desk.end(publish)
    desk.wish(task, "run", run="3")
    desk.step()
    job = desk.one("solo")
    assert (job.since, job.sink_run) == (Since("", "p"), "3")


def test_it_takes_over_a_run_that_was_not_published(desk: Desk) -> None:
    """A queue does not give these records again."""
    (task,) = desk.submit(spec("solo", mode="incremental"))
    desk.end(desk.one("solo"), "failed", error="disk full", retryable=False, position="p", written=3)
    desk.wish(task, "run", run="2")
    desk.step()
    job = desk.one("solo")
    assert (job.sink_run, job.resume, job.records) == (FIRST_RUN, "p", 3)
    desk.end(job, position="q", held=3, written=1)
    desk.wish(task, "run", run="3")
    desk.step()
    job = desk.one("solo")
    assert (job.sink_run, job.resume, job.since) == ("3", None, Since("", "q"))
