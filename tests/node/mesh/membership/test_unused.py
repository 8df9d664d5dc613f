"""Only a node that was never used changes its mesh, and it takes nothing along."""

from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.base.data_directory import CannotStart
from node.features.sites.uplink.state import STATE_FILE
from node.mesh.membership.bootstrap import JoinOptions, decide_startup
from node.mesh.membership.join_server import JoinFailed, JoinReason
from node.mesh.membership.unused import MESH_FILES, SIGNS_OF_USE, list_uses
from node.security.access_tokens import AccessTokens
from node.security.join_tokens import JoinToken, JoinTokens, OneTimeToken
from node.security.keys import ClusterKey, generate_cluster_key, load_node_keys
from node.security.setting_history import Revisions
from node.services.catalog import SERVICES
from tests.node.running import RunningNode, wait_until_ready

KEY = generate_cluster_key()
TOKEN = JoinToken(("127.0.0.1:1",), KEY).to_text()
TASK = {
    "name": "yearly",
    "schedule": "0 3 1 6 *",
    "source": {"plugin": "http", "url": "http://127.0.0.1:1/"},
    "sink": {"plugin": "discard"},
}
USES: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "tasks": lambda client: client.submit(TASK),
    "connections or secrets": lambda client: client.store_secret("password", "a long password"),
    "access tokens": lambda client: client.create_access_token("reader", role="viewer"),
}


@pytest.mark.costly
@pytest.mark.parametrize("use", USES)
async def test_a_used_node_stays_in_its_mesh(tmp_path: Path, use: str) -> None:
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            await USES[use](client)
    with pytest.raises(CannotStart, match=f"has had {use}"):
        RunningNode(tmp_path, join=TOKEN)


@pytest.mark.costly
async def test_an_unused_node_joins_as_a_new_node_without_its_tokens(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path, "second")) as before:
        async with AsyncClient([before.url]) as client:
            await client.create_join_token(expires="1h", uses=1)
    with closing(RunningNode(tmp_path)) as first, closing(RunningNode(tmp_path, "second", join=first.token)) as after:
        await wait_until_ready(first.app, after.app)
        async with AsyncClient([after.url]) as client:
            assert await client.list_join_tokens() == []
        assert before.app.me not in after.app.roster.keys
        assert before.app.me not in after.app.core.leases.electorates.members
    assert "other members" in list_uses(after.app.config.node.data_dir)


async def test_a_refused_token_changes_nothing(tmp_path: Path) -> None:
    async def enter(_: OneTimeToken) -> ClusterKey:
        load_node_keys(tmp_path)
        raise JoinFailed(JoinReason.REFUSED, "expired")

    def read_files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.iterdir()}

    await decide_startup(tmp_path, JoinOptions(mdns=False))
    load_node_keys(tmp_path)
    before = read_files()
    token = OneTimeToken(("127.0.0.1:1",), b"s" * 16, KEY.join_server.public, KEY.mesh_id)
    with pytest.raises(JoinFailed):
        await decide_startup(tmp_path, JoinOptions(join=token.to_text()), enter=enter)
    assert read_files() == before


def test_a_damaged_archive_may_hold_tasks(tmp_path: Path) -> None:
    (tmp_path / "archive.sqlite").write_bytes(b"damaged" * 100)
    assert list_uses(tmp_path) == ["tasks"]


def test_no_kind_of_shared_record_reaches_another_mesh() -> None:
    files = {kind.file for service in SERVICES for kind in service.shared_records}
    assert {*files, AccessTokens.file, JoinTokens.file, Revisions.file, STATE_FILE} <= {*MESH_FILES, *SIGNS_OF_USE}
