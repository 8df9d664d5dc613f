"""For how many disks a submit waits."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.startup.app import NodeApp
from state.replication import replicator
from state.replication.messages import StoredAck
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, NEVER

pytestmark = pytest.mark.costly

TASK = b'{"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "every 1d"}'


@pytest.mark.parametrize(("setting", "asked", "disks"), [(2, None, 2), (2, 1, 1), (1, None, 1), (1, 2, 2)])
async def test_the_durability_of_a_request_overrides_the_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: int, asked: int | None, disks: int
) -> None:
    """If one disk must do, the other node never confirms a write. So a submit that waits for it fails."""
    monkeypatch.setattr(replicator, "ACK_TIMEOUT", 3600.0)
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            config = make_local_config(tmp_path, name, {"state.durability": str(setting)})
            app = NodeApp(config, join=get_join_token(apps[0]) if apps else None)
            await app.start()
            stack.push_async_callback(app.stop)
            apps.append(app)
        await wait_until_ready(*apps)
        send = apps[1].driver.send
        if disks == 1:
            monkeypatch.setattr(
                apps[1].driver, "send", lambda to, message: isinstance(message, StoredAck) or send(to, message)
            )
        async with AsyncClient([apps[0].url], timeout=NEVER) as client, asyncio.timeout(HANG_TIMEOUT):  # no second try
            assert (await client.submit_bulk(TASK, durability=asked)).durability == disks
