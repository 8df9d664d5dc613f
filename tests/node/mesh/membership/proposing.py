"""Collects the addresses that a discovery proposes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Protocol

from node.mesh.membership.seeds import ProposeAddresses


class Discovery(Protocol):
    async def run(self, propose: ProposeAddresses) -> None: ...


@contextlib.asynccontextmanager
async def record_proposals(discovery: Discovery) -> AsyncIterator[list[tuple[str, ...]]]:
    """Run the discovery, and yield the list to which its proposals are appended."""
    proposed: list[tuple[str, ...]] = []
    task = asyncio.ensure_future(discovery.run(lambda *addresses: proposed.append(addresses)))
    try:
        yield proposed
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
