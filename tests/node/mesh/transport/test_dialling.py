"""Addresses and keys come from other members and may be invalid."""

import contextlib

import pytest

from node.security.roster import RosterEntry
from tests.node.mesh.transport.kit import PlaneNode, make_roster, new_keys
from tests.support.waiting import wait_until


@pytest.mark.parametrize("address", ["nonsense", "*:5", "a:b:1", "[zz]:1", "", "\N{SNOWMAN}:1"])
async def test_an_invalid_address_is_not_dialled(address: str) -> None:
    """It was an error in the middle of a tick of membership, whose timer was not set again."""
    with contextlib.ExitStack() as stack:
        own_keys, other = new_keys(), new_keys()
        here, there = (PlaneNode(stack, keys, make_roster(own_keys, other)) for keys in (own_keys, other))
        assert not here.plane.send(other.id, address, b"x")
        assert here.send(there, b"now")
        await wait_until(lambda: there.inbox)
        assert there.inbox == [(own_keys.id, b"now")]


async def test_an_invalid_key_is_not_dialled() -> None:
    """Rosters no longer take one; older files may hold it."""
    with contextlib.ExitStack() as stack:
        own_keys, other = new_keys(), new_keys()
        here, there = (PlaneNode(stack, keys, make_roster(own_keys, other)) for keys in (own_keys, other))
        invalid = RosterEntry(public_key=b"#" * 40)  # beyond 32 bits a group
        here.roster.merge_entries([invalid])
        assert not here.plane.send(invalid.id, there.plane.bound_address, b"x")
        assert here.send(there, b"now")
        await wait_until(lambda: there.inbox)
