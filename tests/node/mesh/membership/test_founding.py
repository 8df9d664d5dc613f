"""Which node with a key file founds the mesh: at most one, and none that has a sign of other nodes."""

import shutil
from pathlib import Path

import pytest

from node.commands.cli.node_flags import parse_flags, run_setup
from node.mesh.membership.bootstrap import JoinOptions, StartDecision, decide_startup
from node.mesh.membership.mdns import MdnsAdvert
from node.security.join_tokens import JoinToken
from node.security.keys import read_cluster_key
from node.security.roster import ROSTER_FILE, Roster
from tests.node.mesh.membership.fake_mdns import FakeMdnsSearch
from tests.node.mesh.transport.kit import make_roster, new_keys


@pytest.fixture
def key(tmp_path: Path) -> Path:
    (tmp_path / "keys").mkdir()
    path = tmp_path / "keys" / "cluster.key"
    assert run_setup(parse_flags(["--new-key", str(path)]), {}) == 0
    return path


async def founds_mesh(data: Path, options: JoinOptions, *adverts: MdnsAdvert) -> bool:
    start = await decide_startup(data, options, FakeMdnsSearch(*adverts))
    assert isinstance(start, StartDecision)
    return start.founded


def run_found(data: Path) -> int:
    return run_setup(parse_flags(["--found-mesh", "--data-dir", str(data)]), {})


@pytest.mark.core
async def test_only_the_first_node_founds_and_it_may_repeat_a_failed_start(tmp_path: Path, key: Path) -> None:
    options = JoinOptions(key_file=key)
    assert await founds_mesh(tmp_path / "a", options, MdnsAdvert("another mesh", "r", "a:1"))
    assert not await founds_mesh(tmp_path / "b", options)
    assert await founds_mesh(tmp_path / "a", options)
    assert list(key.parent.iterdir()) == [key]


async def test_a_copy_of_the_folder_founds_nothing(tmp_path: Path, key: Path) -> None:
    copy = shutil.copytree(key.parent, tmp_path / "copy")
    assert not await founds_mesh(tmp_path / "b", JoinOptions(key_file=copy / key.name))


@pytest.mark.parametrize("source", ["socket.gethostname", "node.mesh.membership.founding.read_boot_id"])
async def test_a_disk_image_founds_nothing(
    tmp_path: Path, key: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    monkeypatch.setattr(source, lambda: "another")
    assert not await founds_mesh(tmp_path / "a", JoinOptions(key_file=key))


async def test_a_mark_that_cannot_be_deleted_founds_nothing(
    tmp_path: Path, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> None:  # permissions would not stop root
        raise PermissionError(path)

    monkeypatch.setattr(Path, "unlink", refuse)
    assert not await founds_mesh(tmp_path / "a", JoinOptions(key_file=key))


@pytest.mark.parametrize("sign", ["seed", "token", "advert"])
async def test_a_sign_of_other_nodes_uses_up_the_mark(tmp_path: Path, key: Path, sign: str) -> None:
    cluster = read_cluster_key(key)
    options = JoinOptions(
        key_file=key,
        seeds=("192.0.2.1:8703",) if sign == "seed" else (),
        join=JoinToken(("192.0.2.1:8703",), cluster).to_text() if sign == "token" else None,
    )
    adverts = [MdnsAdvert(cluster.mesh_id, "r", "192.0.2.1:8703")] if sign == "advert" else []
    assert not await founds_mesh(tmp_path / "a", options, *adverts)
    assert not await founds_mesh(tmp_path / "b", JoinOptions(key_file=key))


async def test_an_operator_appoints_only_a_node_that_has_met_no_other(tmp_path: Path, key: Path) -> None:
    data = tmp_path / "a"
    options = JoinOptions(key_file=key, seeds=("nodes:8703",))  # as in the examples for containers
    assert run_found(data) == 1, "probably the wrong directory"
    assert not await founds_mesh(data, options)
    assert run_found(data) == 0
    assert await founds_mesh(data, options)

    Roster(make_roster(new_keys(), new_keys()).list_entries(), path=data / ROSTER_FILE).save()
    assert not await founds_mesh(data, options)
    assert run_found(data) == 1
