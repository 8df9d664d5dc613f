"""Secrets and connections reach real nodes that join later, or were away."""

from contextlib import closing
from pathlib import Path

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from node.execution.host.secrets import Secrets
from node.security.data_keys import load_secrets_cipher
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("made_up_servers")]


def write_secret_file(root: Path, node: str, name: str, value: str) -> None:
    path = root / f".{node}" / "secrets" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(value)
    path.chmod(0o600)


def open_secrets(node: RunningNode) -> Secrets:
    config = node.app.config
    return Secrets(config.node.data_dir / "secrets", cipher=load_secrets_cipher(config))


async def wait_for_secrets(node: RunningNode, expected: dict[str, str]) -> None:

    async def has_them() -> bool | None:
        secrets = open_secrets(node)
        values = {name: secrets.read_value(name) or "" for name in secrets.list_names()}
        return (values.keys() == expected.keys() and all(text in values[at] for at, text in expected.items())) or None

    await wait_until(has_them, f"{node.name} has exactly {expected}")


async def test_changes_reach_late_and_returning_nodes(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path, "a")) as first:
        async with AsyncClient([first.url]) as client:
            write_secret_file(tmp_path, "a", "BY_HAND", "stays here")
            for name in ("CHANGED", "DELETED", "NARROWED"):
                await client.store_secret(name, "old", hosts=["api.example.org"])
            await client.store_secret("LIMITED", "old", nodes=["a"])
            await client.store_secret("LIMITED", "keeps its limit")
            await client.add_connection("shop", "postgresql://me:first@db/shop")
            await client.add_connection("near", ConnectionSpec(url="redis://cache", nodes=("a",)))
            with pytest.raises(ProblemError, match="none of these nodes"):
                await client.store_secret("NOWHERE", "x", nodes=["c"])

            with closing(RunningNode(tmp_path, "b", join=first.token)) as late:
                old = {"CHANGED": "old", "DELETED": "old", "NARROWED": "old", "shop@default": "first"}
                await wait_for_secrets(late, old)
                assert open_secrets(late).read_hosts("CHANGED") == ("api.example.org",)
            write_secret_file(tmp_path, "b", "EARLIER", "from an earlier release")

            await client.store_secret("CHANGED", "new")
            await client.store_secret("EARLIER", "new")
            await client.store_secret("NARROWED", "new", nodes=["a"])
            await client.delete_secret("DELETED")
            await client.add_connection("shop", "postgresql://me:second@db/shop")

            with closing(RunningNode(tmp_path, "b", join=first.token)) as returned:
                await wait_until_ready(first.app, returned.app)
                new = {"CHANGED": "new", "EARLIER": "new", "shop@default": "second"}
                await wait_for_secrets(returned, new)
                own = {"BY_HAND": "stays", "LIMITED": "keeps", "NARROWED": "new", "near@default": "cache"}
                await wait_for_secrets(first, new | own)
                async with AsyncClient([returned.url]) as other:
                    assert [(info.name, info.nodes) for info in await other.list_connections()] == [
                        ("near", ("a",)),
                        ("shop", ("a", "b")),
                    ]
