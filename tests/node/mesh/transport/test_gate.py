"""What the ports of a running node do with strangers."""

from contextlib import closing
from pathlib import Path

import pytest

from node.security.keys import load_node_keys
from tests.node.mesh.transport.kit import new_keys
from tests.node.mesh.transport.strangers import is_admitted
from tests.node.running import RunningNode

pytestmark = pytest.mark.costly


def test_all_ports_of_a_node_refuse_strangers(tmp_path: Path) -> None:
    """The stranger knows the public key of the node. The join port has another, which only tokens tell."""
    with closing(RunningNode(tmp_path)) as node:
        me = node.app.roster.get_entry(node.app.me)
        assert me is not None
        for address in (me.gossip, me.bulk, me.join):
            assert not is_admitted(address, me.public_key, new_keys().pair), address
            assert not is_admitted(address, me.public_key, None), address
        member = load_node_keys(Path(node.app.config.node.data_dir)).pair
        assert is_admitted(me.gossip, me.public_key, member), "the same attempt with a key that is listed"
