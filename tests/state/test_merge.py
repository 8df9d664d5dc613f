"""The meaning of facts does not depend on their order or on repetitions."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from state import merge
from state.commands import Command, Pause, ReplaceSpec, RetryRun, SetPriority, Undelete, decode_command, encode_command
from state.entries import RunFacts
from state.envelope import Writer
from state.facts import (
    MAX_REASONS,
    OTHER_REASONS,
    CommandFact,
    Drops,
    EndedShard,
    PlannedShard,
    RunFact,
    RunPlan,
    RunProgress,
    ShardProgress,
    merge_drop_counts,
)

KINDS = [
    "pause",
    "resume",
    "cancel",
    "delete",
    "undelete",
    "priority",
    "run",
    "retry",
    "replace",
    "later-kind",
]
WISHES = st.lists(
    st.builds(
        lambda revision, kind, at, by, n: CommandFact(
            revision, kind, at, [0], by, {"priority": n, "spec": b"%d" % n, "generation": n % 2}, f"run-{n}"
        ),
        st.integers(1, 6),
        st.sampled_from(KINDS),
        st.integers(1, 3),
        st.sampled_from(["ann", "bob"]),
        st.integers(0, 3),
    ),
    max_size=8,
)
TOKENS = st.tuples(st.integers(1, 3), st.sampled_from(["a", "b"]), st.integers(1, 2))
STATES = st.sampled_from(["running", "failed", "cancelled", "partial", "succeeded"])


def make_command(revision: int, kind: str, **arguments: object) -> CommandFact:
    return CommandFact(revision, kind, revision * 10, [0], "ann", arguments, str(arguments.get("run", "")))


@pytest.mark.costly
@given(WISHES, st.randoms(use_true_random=False))
def test_wishes_join_alike_in_any_order_and_number(wishes: list[CommandFact], rng: random.Random) -> None:
    expected = merge.merge_commands(wishes)
    shuffled = wishes + rng.choices(wishes, k=3) if wishes else []
    rng.shuffle(shuffled)
    assert merge.merge_commands(shuffled) == expected


@pytest.mark.costly
@given(WISHES)
def test_cancel_is_absorbing(wishes: list[CommandFact]) -> None:
    """No wish of any kind brings back a run that was asked for before a cancel."""
    cancelled = merge.merge_commands([*wishes, make_command(9, "cancel")])
    assert all(cancelled.is_cancelled(request) for request in cancelled.requests)
    later = merge.merge_commands(
        [
            *wishes,
            make_command(9, "cancel"),
            make_command(10, "resume"),
            make_command(10, "undelete"),
            make_command(10, "priority", priority=9),
        ]
    )
    assert all(later.is_cancelled(request) for request in later.requests)
    assert later.is_cancelled(merge.RunRequest("submit", 0, 0, "run"))


def test_a_run_asked_for_after_the_cancel_is_not_cancelled() -> None:
    wanted = merge.merge_commands([make_command(2, "run", run="again"), make_command(1, "cancel")])
    assert [request.run for request in wanted.requests] == ["again"]
    assert not wanted.is_cancelled(wanted.requests[0])


def test_delete_cancels_and_undelete_only_shows_again() -> None:
    deleted = merge.merge_commands([make_command(1, "delete")])
    assert deleted.deleted
    assert deleted.cancelled_at == 1
    back = merge.merge_commands([make_command(2, "undelete"), make_command(1, "delete")])
    assert not back.deleted
    assert back.cancelled_at == 1


def test_the_later_of_pause_and_resume_counts() -> None:
    assert merge.merge_commands([make_command(1, "pause")]).paused
    assert not merge.merge_commands([make_command(2, "resume"), make_command(1, "pause")]).paused
    assert merge.merge_commands([make_command(2, "resume"), make_command(3, "pause"), make_command(1, "pause")]).paused
    again = merge.merge_commands([make_command(1, "pause"), make_command(2, "delete"), make_command(3, "undelete")])
    assert (again.paused, again.deleted) == (False, False), "a task that is made anew does not inherit the pause"


def test_a_replaced_spec_drops_what_was_set_on_the_old_one() -> None:
    wanted = merge.merge_commands(
        [make_command(1, "priority", priority=9), make_command(2, "replace", spec=b"{}", generation=1)]
    )
    assert (wanted.priority, wanted.spec, wanted.spec_revision, wanted.generation) == (None, b"{}", 2, 1)


def test_no_reason_for_a_loss_is_forgotten() -> None:
    drops: Drops = {}
    for number in range(MAX_REASONS + 3):
        drops = merge_drop_counts(drops, {f"reason {number}": (10, "", number != MAX_REASONS)})
    drops = merge_drop_counts(drops, merge_drop_counts({}, drops))
    assert len(drops) == MAX_REASONS + 1
    assert drops[OTHER_REASONS] == (60, f"reason {MAX_REASONS}", False)


def test_a_repeated_request_is_one_run_of_its_first_revision() -> None:
    wanted = merge.merge_commands(
        [make_command(5, "run", run="x"), make_command(2, "run", run="x"), make_command(3, "run", run="y")]
    )
    assert [(request.run, request.revision) for request in wanted.requests] == [("x", 2), ("y", 3)]


@pytest.mark.costly
@given(
    st.lists(st.tuples(TOKENS, STATES), min_size=1, unique=True, max_size=6),
    st.randoms(use_true_random=False),
)
def test_ends_runs_and_plans_join_alike_in_any_order(
    facts: list[tuple[tuple[int, str, int], str]], rng: random.Random
) -> None:
    ends = [EndedShard("0", token, state, at_ms=n) for n, (token, state) in enumerate(facts)]
    runs = [RunFact(token, state, 1, 1, n) for n, (token, state) in enumerate(facts)]
    folded = ends[0]
    for end in ends[1:]:
        folded = merge.pick_shard_outcome(folded, end)
    expected_run = merge.pick_run_fact(dict(enumerate(runs)))
    assert expected_run is not None
    for _ in range(3):
        rng.shuffle(ends)
        rng.shuffle(runs)
        again = ends[0]
        for end in ends[1:]:
            again = merge.pick_shard_outcome(end, again)
        assert again == folded
        assert merge.pick_run_fact(dict(enumerate(runs))) == expected_run
    if any(fact.state in merge.TERMINAL for fact in runs):
        assert expected_run.state in merge.TERMINAL
    if any(fact.state == "succeeded" for fact in runs):
        assert (expected_run.state, folded.state) == ("succeeded", "succeeded")


@pytest.mark.costly
@given(st.lists(TOKENS, min_size=1, unique=True, max_size=5))
def test_the_plan_of_the_lowest_token_counts(tokens: list[tuple[int, str, int]]) -> None:
    run = RunFacts()
    for token in tokens:
        run.plans[Writer(str(token))] = RunPlan(token, [PlannedShard(str(token))])
    plan = merge.pick_plan(run)
    assert plan is not None
    assert plan.token == min(tokens)


def test_an_ended_run_is_not_live() -> None:
    run = RunFacts()
    run.live[Writer("a.1")] = RunProgress(
        {"0": ShardProgress((1, "a", 1), "running"), "1": ShardProgress((1, "a", 1), "running")}
    )
    run.live[Writer("b.1")] = RunProgress({"0": ShardProgress((2, "b", 1), "leased")})
    run.ended["1"] = EndedShard("1", (1, "a", 1), "succeeded")
    assert {key: live.token for key, live in merge.merge_live_shards(run).items()} == {"0": (2, "b", 1)}


@pytest.mark.parametrize(
    ("command", "kind", "arguments", "run"),
    [
        (Pause(), "pause", {}, ""),
        (SetPriority(None), "priority", {"priority": None}, ""),
        (ReplaceSpec(b"{}", 1), "replace", {"spec": b"{}", "generation": 1}, ""),
        (ReplaceSpec(b"{}", cursor=None), "replace", {"spec": b"{}", "cursor": None}, ""),
        (Undelete(0), "undelete", {"cancelled_at": 0}, ""),
        (RetryRun("second", origin="first"), "retry", {"origin": "first"}, "second"),
    ],
)
def test_commands_are_stored_without_their_defaults(
    command: Command, kind: str, arguments: dict[str, object], run: str
) -> None:
    fact = encode_command(command, revision=1, at_ms=2, indices=[0])
    assert fact == CommandFact(1, kind, 2, [0], "", arguments, run)
    assert decode_command(fact) == command
