"""The base of the connection pools that plugins keep in `PluginContext.shared`."""

import abc
import asyncio
from collections.abc import Hashable, Mapping


class Pool(abc.ABC):
    """Keeps connections open for the next plugin."""

    @abc.abstractmethod
    async def close(self) -> None:
        """Close the idle connections."""


async def close_pools(shared: Mapping[Hashable, object]) -> None:
    """Close the idle connections of all pools in a `PluginContext.shared`."""
    await asyncio.gather(*(pool.close() for pool in shared.values() if isinstance(pool, Pool)))
