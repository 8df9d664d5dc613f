"""What depends on the tasks of a node that is a member, but does not answer, is reported as unknown."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from collect_node import AsyncClient, Unconfirmed
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready

pytestmark = pytest.mark.costly

ONE_COPY = {"state.replicas": "1", "state.durability": "1"}


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """A client of one of two nodes. That node has the connection `origin`, and its calls to the other are lost."""
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            token = get_join_token(apps[0]) if apps else None
            apps.append(NodeApp(make_local_config(tmp_path, name, ONE_COPY), join=token))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop)
        await wait_until_ready(*apps)
        client = await stack.enter_async_context(AsyncClient([apps[0].url]))
        await client.add_connection("origin", "sqlite:old.db")
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(apps[0].host.rpc, "_send", lambda *_: False)
        yield client


async def test_tasks_out_of_reach_are_not_passed_over(client: AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    warnings: list[str] = []
    await client.control_tasks("pause", all=True, on_warning=warnings.append)
    assert [warning.partition(":")[0] for warning in warnings] == [
        "tasks may be missing",
        "the pause is not confirmed by second",
    ]
    assert [task async for task in client.iter_tasks()] == []
    assert warnings[0] in caplog.messages
    with pytest.raises(Unconfirmed, match="not all losses are known"):
        await client.control_tasks("delete", all=True)
    with pytest.raises(Unconfirmed, match=r"another database.*the node second \(it does not answer\)"):
        await client.add_connection("origin", "sqlite:new.db")
