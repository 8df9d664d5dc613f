"""Unreachable regions and conflicts on a narrow screen. tests/page/test_regions.py shows them on real nodes."""

import pytest

from collect_node.region_status import format_conflict, summarize_conflict
from collect_node.schema.cluster import Conflict, ConflictChange, Region
from tests.support.live_view import render_small
from tests.tui.shapes import make_cluster, make_node, make_snapshot
from tui.model import members
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState

AT = "2026-01-01T10:20:30.456Z"


def make_cut(takeover_in_s: float | None) -> Snapshot:
    """The region us is unreachable, and one node of the own region has really died."""
    nodes = [
        make_node("berlin", region="eu"),
        make_node("paris", region="eu", state="dead", ready=False),
        make_node("boston", region="us", state="dead", ready=False),
    ]
    regions = [
        Region(name="eu", state="reachable", nodes=2, live_nodes=1),
        Region(
            name="us",
            state="unreachable",
            nodes=1,
            live_nodes=0,
            since="2027-01-01T00:00:00Z",
            takeover_in_s=takeover_in_s,
        ),
    ]
    return make_snapshot(cluster=make_cluster(nodes=nodes, regions=regions))


@pytest.mark.parametrize(
    ("takeover_in_s", "note"),
    [
        (41.6, "its tasks start elsewhere in 42 s"),
        (0.2, "its tasks start elsewhere in 1 s"),
        (0, "its tasks were taken over, but may still run there"),
        (None, "too few regions answer here to take over its tasks"),
    ],
)
def test_a_narrow_screen_says_when_the_tasks_of_a_region_move(takeover_in_s: float | None, note: str) -> None:
    text = render_small(make_cut(takeover_in_s), UiState())
    assert "Region us is unreachable" in text.splitlines()[0]
    assert "1 of 3 nodes up" in text
    assert note in text


def test_only_the_nodes_of_an_unreachable_region_are_unreachable() -> None:
    snapshot = make_cut(42)
    assert snapshot.cluster is not None
    states = {node.name: members.choose_state(node, snapshot.cluster) for node in members.list_members(snapshot)}
    assert states == {"berlin": "alive", "boston": "unreachable", "paris": "dead"}


def test_a_token_that_stays_valid_is_not_called_lost() -> None:
    conflict = Conflict(
        id="c1",
        kind="token",
        name="spare",
        tenant="sales",
        summary="",
        kept=ConflictChange(action="revoked the token bob", who="alice", node="berlin", region="eu", at=AT),
        lost=ConflictChange(action="created the token spare", at=AT),
        remedy="collect access revoke spare",
        found_at=AT,
    )
    assert format_conflict(conflict) == [
        "token spare of tenant sales  (id c1)",
        "  kept    revoked the token bob",
        "          by alice on berlin in region eu at 2026-01-01T10:20:30Z",
        "  valid   created the token spare",
        "          at 2026-01-01T10:20:30Z",
        "  remedy  collect access revoke spare",
    ]
    assert summarize_conflict(conflict) == (
        "Kept: revoked the token bob by alice on berlin in region eu at 2026-01-01T10:20:30Z. "
        "Valid: created the token spare at 2026-01-01T10:20:30Z. Remedy: collect access revoke spare (id c1)"
    )
