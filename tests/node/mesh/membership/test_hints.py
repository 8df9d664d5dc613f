"""Adverts are untrusted text, of which a hint shows little."""

import pytest

from node.mesh.membership.hints import MAX_LISTED_MESHES, describe_meshes
from node.mesh.membership.mdns import MdnsAdvert

MESH = "0123456789abcdef"


@pytest.mark.parametrize("text", ["\x1b[2J", "`reboot`", "$(reboot)", "<b>", "\n", "\u202e", " run this"])
def test_an_advert_with_other_text_is_not_shown(text: str) -> None:
    assert not describe_meshes([MdnsAdvert(MESH + text, "", "a:1"), MdnsAdvert(MESH, "", f"a{text}:1")])


@pytest.mark.parametrize("address", ["192.0.2.1:8703", "[2001:db8::1]:8703", "db-1.example:8703"])
def test_a_mesh_is_named_once(address: str) -> None:
    assert describe_meshes([MdnsAdvert(MESH, "", "z:1"), MdnsAdvert(MESH, "", address)]) == f"{address} (mesh {MESH})"


def test_a_flood_of_meshes_is_cut_short() -> None:
    text = describe_meshes(MdnsAdvert(f"{number:016x}", "", "a:1") for number in range(256))
    assert text.count("mesh") == MAX_LISTED_MESHES
