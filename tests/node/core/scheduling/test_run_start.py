"""A run that waits for an earlier run starts from its cursor, and leaves out what it has covered."""

import pytest

from collect_node.plugin import ShardPlan, Since
from node.core.protocol.jobs import DeadLetter, JobCounts
from node.core.protocol.wire import pack_job
from state import merge
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_spec


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def test_a_range_that_the_previous_run_covered_is_not_collected_again(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="range", range={"field": "day", "from": 0, "to": 30}))
    harness.send_command(task, "run", run="second")
    harness.end_plan(harness.only_job("plan"), "x", x=(0, 30))
    harness.advance()
    harness.end_job(harness.only_job("shard"), written=30)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.find_jobs("plan") == []
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.run_state(task, "second") == "succeeded"


def test_the_cursor_of_the_run_before_is_known(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    harness.send_command(task, "run", run="second")
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), max_cursor=50, written=1)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    plan = harness.only_job("plan")
    assert plan.since is not None
    assert (plan.key.run, plan.since.value) == ("second", 50)


def test_a_queued_run_starts_as_soon_as_the_previous_run_ends(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.send_command(task, "run", run="second")
    harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
    assert harness.only_job("plan").key.run == "second"
    assert harness.run_state(task) == "failed"


def fail_run(harness: CoreHarness, code: str = "io") -> None:
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), "failed", error="down", code=code, retryable=False)
    harness.advance()


def complete_run(harness: CoreHarness, max_cursor: int | None) -> None:
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), written=int(max_cursor is not None), max_cursor=max_cursor)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()


def test_a_retry_after_a_later_successful_run_collects_nothing_twice(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    fail_run(harness)
    harness.send_command(task, "run", run="second")
    complete_run(harness, max_cursor=50)
    harness.send_command(task, "retry", run="third", origin=FIRST_RUN)
    plan = harness.only_job("plan")
    assert plan.since is not None
    assert (plan.since.value, plan.sink_run) == (50, "third")


def test_a_retry_continues_the_failed_run_if_no_later_run_replaced_it(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    fail_run(harness)
    harness.send_command(task, "retry", run="second", origin=FIRST_RUN)
    harness.advance()
    assert [job.sink_run for job in harness.find_jobs("shard")] == [FIRST_RUN]


@pytest.mark.parametrize(("other", "kind"), [((0, 20), "plan"), ((30, 40), "shard")])
def test_a_retry_continues_a_failed_range_if_no_later_run_covers_part_of_it(
    harness: CoreHarness, other: tuple[int, int], kind: str
) -> None:
    (task,) = harness.submit(make_spec("many", mode="range", range={"field": "day", "from": 0, "to": 30}))
    fail_run(harness)
    harness.send_command(
        task,
        "replace",
        spec=make_spec("many", mode="range", range={"field": "day", "from": other[0], "to": other[1]}),
        generation=0,
    )
    harness.send_command(task, "run", run="second")
    harness.end_plan(harness.only_job("plan"), "x", x=other)
    harness.advance()
    harness.end_job(harness.only_job("shard"), written=1)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    whole = make_spec("many", mode="range", range={"field": "day", "from": 0, "to": 30})
    harness.send_command(task, "replace", spec=whole, generation=0)
    harness.send_command(task, "retry", run="third", origin=FIRST_RUN)
    harness.advance()
    job = harness.only_job(kind)
    assert job.ranges == (((20, 30),) if kind == "plan" else ((0, 30),))


def test_a_retry_after_a_new_spec_is_planned_again(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    fail_run(harness)
    harness.send_command(task, "replace", spec=make_spec("many", priority=3), generation=1)
    harness.send_command(task, "retry", run="second", origin=FIRST_RUN)
    harness.advance()
    assert harness.only_job("plan").sink_run == "second"


def get_plan_cursor(harness: CoreHarness) -> tuple[object, bool]:
    bound = harness.only_job("plan").since
    assert bound is not None
    return bound.value, bound.inclusive


def test_a_first_run_that_finds_nothing_leaves_its_start_to_the_next(harness: CoreHarness) -> None:
    sink = [{"plugin": "s"}]
    (task,) = harness.submit(make_spec("many", mode="incremental", incremental={"field": "d", "start": 7}, sink=sink))
    assert get_plan_cursor(harness) == (7, True)
    for name, max_cursor, then in (
        ("second", None, (7, True)),
        ("third", 7, (7, False)),
        ("fourth", None, (7, False)),
    ):
        complete_run(harness, max_cursor=max_cursor)
        harness.send_command(task, "run", run=name)
        assert get_plan_cursor(harness) == then


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_retry_knows_the_highest_value_of_the_attempts_before(harness: CoreHarness, plugin: str) -> None:
    """Otherwise records of a source that sends the newest first would be collected again."""
    (task,) = harness.submit(make_spec(plugin, mode="incremental", incremental={"field": "id"}))
    kind = {"solo": "solo", "many": "shard"}[plugin]
    if plugin == "many":
        harness.end_plan(harness.only_job("plan"), "x")
        harness.advance()
    harness.end_job(
        harness.only_job(kind), "failed", error="down", retryable=False, position=3, max_cursor=50, written=3
    )
    harness.advance()
    harness.send_command(task, "retry", run="second", origin=FIRST_RUN)
    harness.advance()
    job = harness.only_job(kind)
    assert (job.resume, job.max_cursor) == (3, 50)
    harness.end_job(job, written=9, max_cursor=50)
    harness.advance()
    for publish in harness.find_jobs("publish"):
        harness.end_job(publish)
    fact = harness.get_run_fact(task, "second")
    assert fact is not None
    assert (fact.state, fact.cursor) == ("succeeded", 50)


def test_an_incremental_run_without_a_cursor_value_is_not_published(harness: CoreHarness) -> None:
    """The next run would collect it all again."""
    (task,) = harness.submit(make_spec("many", mode="incremental", incremental={"field": "wrong"}))
    harness.end_plan(harness.only_job("plan"), "x", "y")
    harness.advance()
    for job in harness.find_jobs("shard"):
        harness.end_job(job, written=5)
    harness.advance()
    assert harness.find_jobs("publish") == []
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert (fact.state, "'wrong'" in fact.error) == ("failed", True)


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_cursor_stays_text_if_the_first_ids_look_like_numbers(harness: CoreHarness, plugin: str) -> None:
    """The first commit reported numbers. A numeric cursor would never match text."""
    (task,) = harness.submit(make_spec(plugin, mode="incremental", incremental={"field": "id"}))
    kind = {"solo": "solo", "many": "shard"}[plugin]
    if plugin == "many":
        harness.end_plan(harness.only_job("plan"), "x")
        harness.advance()
    job = harness.only_job(kind)
    harness.end_job(job, "progress", position=3, max_cursor="1002", written=3)
    harness.advance()
    harness.end_job(job, position=90, max_cursor="Z999", written=90)
    harness.advance()
    for publish in harness.find_jobs("publish"):
        harness.end_job(publish)
    fact = harness.get_run_fact(task, FIRST_RUN)
    assert fact is not None
    assert fact.cursor == "Z999"


def test_the_source_state_of_a_published_run_reaches_the_next_run(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="incremental"))
    for run, notes in (
        ("second", {"a": [5, "x"]}),
        ("third", {"a": [7, "y"], "b": [1, "z"]}),
        ("fourth", {"b": 0}),
    ):
        harness.send_command(task, "run", run=run)
        harness.end_job(harness.only_job("plan"), "planned", plans=(ShardPlan(key="x"),), notes=notes)
        harness.advance()
        failed = run == "fourth"
        harness.end_job(harness.only_job("shard"), "failed" if failed else "done", retryable=False)
        harness.advance()
        if not failed:
            harness.end_job(harness.only_job("publish"))
            harness.advance()
    assert harness.only_job("plan").notes == {"a": [7, "y"], "b": [1, "z"]}
    assert harness.only_job("plan").since is None


def test_the_fields_of_published_runs_are_known_to_the_next_one(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(transform=[{"plugin": "t"}]))
    for run, state, fields in (
        ("second", "done", {"": ["id", "town"]}),
        ("third", "failed", {"": ["lost"]}),
        ("fourth", "done", {"": ["size"], "other": ["id"]}),
    ):
        harness.end_job(harness.only_job("solo"), state, retryable=False, counts=JobCounts(3, 3, fields=fields))
        harness.advance()
        harness.send_command(task, "run", run=run)
    assert harness.only_job("solo").known == {"": ["id", "town", "size"], "other": ["id"]}


def test_a_field_is_stored_with_one_shard_only(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", transform=[{"plugin": "t"}]))
    harness.end_plan(harness.only_job("plan"), "x", "y", "z")
    harness.advance()
    for job, names in zip(harness.find_jobs("shard"), (["id"], ["id"], ["id", "size"]), strict=True):
        for state in ("progress", "done"):
            harness.end_job(job, state, counts=JobCounts(1, 1, fields={"": names}))
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert fact.totals.fields == {"": ["id", "size"]}
    submission, place = harness.locate_task(task)
    (run,) = submission.tasks[place].runs.values()
    stored = [ended.totals.fields for ended in run.ended.values()]
    assert sorted(stored, key=str) == [{"": ["id"]}, {"": ["size"]}, {}]


def test_a_covered_range_is_planned_again_if_the_source_may_have_more(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="range", range={"field": "day", "from": 0, "to": 30}))
    harness.end_job(harness.only_job("plan"), "planned", plans=(ShardPlan(key="x", covers=(0, 30)),), notes={"a": 1})
    harness.advance()
    harness.end_job(harness.only_job("shard"), written=30)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.send_command(task, "run", run="second")
    plan = harness.only_job("plan")
    assert (plan.ranges, plan.notes) == ((), {"a": 1})
    harness.end_plan(plan)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.run_state(task, "second") == "succeeded"


@pytest.mark.parametrize(
    ("failing", "published", "missing"),
    [("b", ("c",), ((0, 10),)), ("c", ("a", "b"), ((10, 20),)), ("late", (), ((0, 20),))],
)
def test_a_part_of_a_range_is_covered_by_all_its_shards_or_not_at_all(
    harness: CoreHarness, failing: str, published: tuple[str, ...], missing: tuple[tuple[int, int], ...]
) -> None:
    (task,) = harness.submit(make_spec("many", mode="range", range={"field": "day", "from": 0, "to": 20}))
    harness.end_plan(
        harness.only_job("plan"), "a", "b", "c", *["late"] * (failing == "late"), a=(0, 10), b=(0, 10), c=(10, 20)
    )
    harness.advance()
    for job in harness.find_jobs("shard"):
        harness.end_job(job, "failed" if job.key.shard == failing else "done", retryable=False, error="down")
    harness.advance()
    if published:
        assert pack_job(harness.only_job("publish")).shards == published
        harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.run_state(task) == "failed"
    harness.send_command(task, "run", run="second")
    assert harness.only_job("plan").ranges == missing


# ---- sources that continue


def test_a_source_without_a_field_continues_where_the_last_run_ended(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("solo", mode="incremental"))
    first = harness.only_job("solo")
    assert first.since is None
    harness.end_job(first, position={"offset": 7}, written=3)
    for run, position in (("2", None), ("3", {"offset": 5}), ("4", None)):
        harness.send_command(task, "run", run=run)
        harness.advance()
        job = harness.only_job("solo")
        assert job.since == Since("", {"offset": 5 if run == "4" else 7})
        assert (job.replaces, job.sink_run) == (False, run)
        harness.end_job(job, position=position)
        harness.advance()


@pytest.mark.parametrize("state", ["done", "failed"])
def test_a_replay_of_dead_letters_does_not_move_the_source_position(harness: CoreHarness, state: str) -> None:
    """The positions of a replay are numbers of letters."""
    (task,) = harness.submit(make_spec("solo", mode="incremental"))
    letter = DeadLetter(shard="0", stream="", position=["p", 0, 0], step="s", code="c", reason="r", record={"a": 1})
    harness.end_job(
        harness.only_job("solo"), position="p", letters=(letter,), counts=JobCounts(read=2, written=1, dead=1)
    )
    harness.advance()
    submission, place = harness.locate_task(task)
    listed = [{"id": letter.id, "record": {"a": 1}} for _, letter in merge.list_dead_letters(submission.tasks[place])]
    harness.send_command(task, "letters", run="2", letters=listed)
    harness.advance()
    harness.end_job(harness.only_job("shard"), state, position=1, retryable=False)
    harness.advance()
    for publish in harness.find_jobs("publish"):
        harness.end_job(publish)
    harness.send_command(task, "run", run="3")
    harness.advance()
    job = harness.only_job("solo")
    assert (job.since, job.sink_run) == (Since("", "p"), "3")


def test_a_queue_source_continues_a_run_that_was_not_published(harness: CoreHarness) -> None:
    """A queue does not give these records again."""
    (task,) = harness.submit(make_spec("solo", mode="incremental"))
    harness.end_job(harness.only_job("solo"), "failed", error="disk full", retryable=False, position="p", written=3)
    harness.send_command(task, "run", run="2")
    harness.advance()
    job = harness.only_job("solo")
    assert (job.sink_run, job.resume, pack_job(job).records) == (FIRST_RUN, "p", 3)
    harness.end_job(job, position="q", initial_records=3, written=1)
    harness.send_command(task, "run", run="3")
    harness.advance()
    job = harness.only_job("solo")
    assert (job.sink_run, job.resume, job.since) == ("3", None, Since("", "q"))
