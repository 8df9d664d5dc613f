"""Nodes pick distinct colours, and keep them."""

from pathlib import Path

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import ColourClaim, Member, MemberState, Meta, encode_meta
from node.runtime.colours import OwnColour, assign_colours
from tests.node.core.harness import make_member


def make_members(*, left: str = "", **claims: ColourClaim | None) -> dict[NodeId, Member]:
    """Make one member for each keyword. None stands for a member that announces no colour."""
    members = {}
    for name, claim in claims.items():
        member = make_member(name, state=MemberState.LEFT if name == left else MemberState.ALIVE)
        members[member.id] = msgspec.structs.replace(member, meta=Meta(name=name, colour=claim or msgspec.UNSET))
    return members


def test_members_without_a_colour_get_the_free_ones_in_the_order_of_their_ids() -> None:
    assert assign_colours(make_members(c=None, b=ColourClaim(1, 0), a=None)) == {"a": 0, "b": 1, "c": 2}
    assert b"colour" not in encode_meta(Meta(name="a"))


def test_the_colour_of_a_stopped_node_is_given_away_last() -> None:
    assert assign_colours(make_members(a=ColourClaim(0, 0), b=None, left="a")) == {"b": 1}


@pytest.mark.parametrize(("is_new_node", "expected"), [(True, 2), (False, 0)])
def test_a_first_pick_changes_no_colour_of_an_older_version(
    tmp_path: Path, *, is_new_node: bool, expected: int
) -> None:
    own = OwnColour(NodeId("a"), tmp_path, is_new_node=is_new_node)
    own.update_claim(make_members(a=None, b=None, c=None))
    assert own.claim
    assert own.claim.number == expected


@pytest.mark.parametrize(
    ("rival", "seconds_later", "others", "expected"),
    [("a", 1, 0, 0), ("z", -1, 0, 1), ("a", 0, 0, 1), ("z", 0, 0, 0), ("a", -1, 5, 0)],
)
def test_the_later_of_two_equal_picks_yields_if_a_colour_is_free(
    tmp_path: Path, rival: str, seconds_later: int, others: int, expected: int
) -> None:
    own = OwnColour(NodeId("m"), tmp_path, is_new_node=True)
    own.update_claim(make_members(m=None))
    assert own.claim
    claims = {"m": own.claim, rival: ColourClaim(0, own.claim.picked_at + seconds_later)}
    claims |= {f"other{number}": ColourClaim(number + 1, 0) for number in range(others)}
    own.update_claim(make_members(left="", **claims))
    assert own.claim.number == expected
