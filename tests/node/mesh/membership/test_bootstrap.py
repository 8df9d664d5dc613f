"""What a node does at its start: found a mesh, join one, or refuse."""

from pathlib import Path

import pytest

from node.mesh.membership.bootstrap import JoinOptions, RefuseDecision, StartDecision, decide_startup
from node.mesh.membership.mdns import MdnsAdvert
from node.security.join_tokens import BadToken, JoinToken, OneTimeToken
from node.security.keys import BadKey, ClusterKey, generate_cluster_key, load_cluster_key, store_cluster_key
from tests.node.mesh.membership.fake_mdns import FakeMdnsSearch

KEY = generate_cluster_key()
TOKEN = JoinToken(("192.0.2.1:8703",), KEY).to_text()


async def test_a_node_without_others_founds_a_mesh_and_stores_the_key(tmp_path: Path) -> None:
    network = FakeMdnsSearch()
    start = await decide_startup(tmp_path, JoinOptions(), network)
    assert isinstance(start, StartDecision)
    assert start.founded
    assert network.asked
    assert load_cluster_key(tmp_path) == start.cluster
    again = await decide_startup(tmp_path, JoinOptions(), FakeMdnsSearch(MdnsAdvert("m", "r", "a:1")))
    assert again == StartDecision(start.cluster, founded=False)


async def test_a_node_beside_a_mesh_refuses_to_start_and_explains_how_to_join(tmp_path: Path) -> None:
    answer = await decide_startup(
        tmp_path, JoinOptions(), FakeMdnsSearch(MdnsAdvert("0123456789abcdef", "eu", "192.0.2.7:8703"))
    )
    assert isinstance(answer, RefuseDecision)
    for part in ("192.0.2.7:8703", "0123456789abcdef", "--join", "--key-file", "--no-mdns"):
        assert part in answer.message
    assert load_cluster_key(tmp_path) is None


async def test_without_search_it_founds_a_mesh(tmp_path: Path) -> None:
    network = FakeMdnsSearch(MdnsAdvert("m", "r", "a:1"))
    start = await decide_startup(tmp_path, JoinOptions(mdns=False), network)
    assert isinstance(start, StartDecision)
    assert start.founded
    assert not network.asked


async def test_a_member_that_has_lost_the_key_founds_no_second_mesh(tmp_path: Path) -> None:
    (tmp_path / "roster").write_bytes(b"whatever")
    answer = await decide_startup(tmp_path, JoinOptions(mdns=False), FakeMdnsSearch())
    assert isinstance(answer, RefuseDecision)
    for part in (str(tmp_path), "its cluster.key is missing", "--key-file", "--data-dir"):
        assert part in answer.message
    assert load_cluster_key(tmp_path) is None
    assert isinstance(await decide_startup(tmp_path, JoinOptions(join=TOKEN), FakeMdnsSearch()), StartDecision)


async def test_a_token_is_stored_and_its_addresses_are_tried(tmp_path: Path) -> None:
    start = await decide_startup(tmp_path, JoinOptions(join=TOKEN), FakeMdnsSearch())
    assert start == StartDecision(KEY, founded=False, addresses=("192.0.2.1:8703",))
    assert load_cluster_key(tmp_path) == KEY
    assert await decide_startup(tmp_path, JoinOptions(join=TOKEN), FakeMdnsSearch()) == start


async def test_the_key_of_a_key_file_is_stored(tmp_path: Path) -> None:
    file = tmp_path / "given.key"
    file.write_text(KEY.to_text())
    start = await decide_startup(tmp_path / "data", JoinOptions(key_file=file, seeds=("a:1",)), FakeMdnsSearch())
    assert start == StartDecision(KEY)
    assert load_cluster_key(tmp_path / "data") == KEY


async def test_a_token_and_a_key_file_of_two_meshes_are_refused(tmp_path: Path) -> None:
    other = generate_cluster_key()
    (tmp_path / "key").write_text(other.to_text())
    data = tmp_path / "data"
    answer = await decide_startup(data, JoinOptions(join=TOKEN, key_file=tmp_path / "key"), FakeMdnsSearch())
    assert isinstance(answer, RefuseDecision)
    for part in (KEY.mesh_id, other.mesh_id, "--join", "mesh.key_file"):
        assert part in answer.message
    assert not data.exists()
    (tmp_path / "key").write_text(KEY.to_text())
    data.mkdir()
    assert isinstance(
        await decide_startup(data, JoinOptions(join=TOKEN, key_file=tmp_path / "key"), FakeMdnsSearch()), StartDecision
    )


async def test_seeds_without_a_key_are_refused(tmp_path: Path) -> None:
    answer = await decide_startup(tmp_path, JoinOptions(seeds=("a:1",)), FakeMdnsSearch())
    assert isinstance(answer, RefuseDecision)
    assert "--seed a:1" in answer.message
    assert load_cluster_key(tmp_path) is None


async def test_a_used_directory_of_another_mesh_is_refused(tmp_path: Path) -> None:
    (tmp_path / "access").touch()
    other = generate_cluster_key()
    store_cluster_key(tmp_path, other)
    answer = await decide_startup(tmp_path, JoinOptions(join=TOKEN), FakeMdnsSearch())
    assert isinstance(answer, RefuseDecision)
    assert other.mesh_id in answer.message
    assert KEY.mesh_id in answer.message
    assert load_cluster_key(tmp_path) == other


async def test_an_unreadable_token_or_key_founds_no_mesh(tmp_path: Path) -> None:
    with pytest.raises(BadToken):
        await decide_startup(tmp_path, JoinOptions(join="cm1-oops"), FakeMdnsSearch())
    with pytest.raises(BadKey, match="absent"):
        await decide_startup(tmp_path, JoinOptions(key_file=tmp_path / "absent"), FakeMdnsSearch())
    assert load_cluster_key(tmp_path) is None


async def test_an_empty_token_founds_nothing(tmp_path: Path) -> None:
    """It is what `--join "$TOKEN"` gives where the variable is not set."""
    with pytest.raises(BadToken, match="begins with"):
        await decide_startup(tmp_path, JoinOptions(join="", mdns=False), FakeMdnsSearch())
    assert load_cluster_key(tmp_path) is None


async def test_a_one_time_token_is_redeemed_once_and_then_ignored(tmp_path: Path) -> None:
    """The same command line starts the node again, long after its token was used."""
    entered: list[OneTimeToken] = []

    async def enter(token: OneTimeToken) -> ClusterKey:
        entered.append(token)
        store_cluster_key(tmp_path, KEY)
        return KEY

    once = OneTimeToken(("192.0.2.1:8703",), b"s" * 16, KEY.join_server.public, KEY.mesh_id)
    for _ in range(2):
        start = await decide_startup(tmp_path, JoinOptions(join=once.to_text()), FakeMdnsSearch(), enter)
        assert start == StartDecision(KEY, addresses=once.addresses)
    assert entered == [once]
    (tmp_path / "access").touch()
    foreign = OneTimeToken(once.addresses, once.secret, once.server_key, generate_cluster_key().mesh_id)
    assert isinstance(
        await decide_startup(tmp_path, JoinOptions(join=foreign.to_text()), FakeMdnsSearch(), enter), RefuseDecision
    )


async def test_the_newer_of_two_cluster_keys_is_used(tmp_path: Path) -> None:
    later = KEY.generate_next_key()
    store_cluster_key(tmp_path, later)
    assert await decide_startup(tmp_path, JoinOptions(join=TOKEN), FakeMdnsSearch()) == StartDecision(
        later, addresses=("192.0.2.1:8703",)
    )
    file = tmp_path / "given.key"
    file.write_text(later.generate_next_key().to_text())
    start = await decide_startup(tmp_path, JoinOptions(key_file=file), FakeMdnsSearch())
    assert isinstance(start, StartDecision)
    assert start.cluster.generation == 2
    assert load_cluster_key(tmp_path) == start.cluster
