"""Waits until every node reports the expected health."""

from collect_node import AsyncClient
from tests.node.running import RunningNode
from tests.scenarios.mesh import wait_until


async def wait_for_health(nodes: tuple[RunningNode, ...], state: str, text: str = "") -> None:
    for node in nodes:
        async with AsyncClient([node.url]) as client:

            async def matches(client: AsyncClient = client) -> bool:
                health = (await client.get_cluster()).health
                return health is not None and health.state == state and text in str(health.concerns)

            await wait_until(matches, f"node {node.name} says {state} {text}")
