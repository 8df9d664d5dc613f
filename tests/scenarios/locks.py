"""Acquires locks on a real mesh, and waits until its nodes vote on them."""

import msgspec

from collect_node.schema.cluster import Lock
from node.core.protocol.leases import ElectorateState, VoterRecord
from node.runtime.promises import _load_records
from tests.scenarios.mesh import Node, wait_until

TTL = 3.0


async def hold_lock(node: Node, name: str, holder: str, token: int | None = None, ttl: float = TTL) -> Lock:
    async with node.open_client() as client:
        return await client.acquire_lock(name, ttl=ttl, holder=holder, token=token)


async def wait_until_voting(*nodes: Node) -> None:
    """Wait until all of them vote. A node answers requests for locks earlier, so this reads its file of promises."""
    for node in nodes:

        async def is_voting(node: Node = node) -> bool:
            state = read_electorates(node)
            if state is None or not state.settled or len(state.maps) > 1:
                return False
            return {member for member, _, _ in state.maps[0]} >= {other.id for other in nodes}

        async def is_answering(node: Node = node) -> bool:
            async with node.open_client() as client:
                await client.get_lock("any")
            return True

        await wait_until(is_voting, f"node {node.name} votes")
        await wait_until(is_answering, f"node {node.name} deals with locks")


def read_electorates(node: Node) -> ElectorateState | None:
    path = node.data / "leases.log"
    payloads: list[bytes] = []
    _load_records(path, path.read_bytes(), payloads.append)
    records = [msgspec.msgpack.Decoder(VoterRecord).decode(payload) for payload in payloads]
    return next((record for record in reversed(records) if isinstance(record, ElectorateState)), None)
