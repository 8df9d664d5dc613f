"""The node's cache, as the plugins of one tenant see it. `node.services.cache` answers its requests."""

from collections.abc import Mapping, Sequence
from typing import Any

from collect_node.plugin import Retryable
from node.execution.plugin_context import Ask
from node.problems import Refused
from state.portions import in_portions

LARGEST = 3 << 20
"""Maximum bytes of one value, and of all values in one request. Twice this still fits in a message between nodes."""


class TenantCache:
    """See `collect_node.plugin.Cache`."""

    __slots__ = ("_ask", "_tenant")

    def __init__(self, ask: Ask, tenant: str) -> None:
        self._ask, self._tenant = ask, tenant

    async def get(self, kind: str, keys: Sequence[str], *, durable: bool = False) -> dict[str, bytes]:
        return await self._call("cache.get", kind=kind, keys=list(keys), durable=durable) or {}

    async def put(
        self, kind: str, entries: Mapping[str, bytes], *, ttl: float, durable: bool = False
    ) -> None:
        fitting = [entry for entry in entries.items() if len(entry[1]) <= LARGEST]
        for portion in in_portions(fitting, lambda entry: len(entry[1]), LARGEST):
            await self._call("cache.put", kind=kind, entries=dict(portion), ttl=ttl, durable=durable)

    async def _call(self, operation: str, **arguments: Any) -> Any:
        try:
            return await self._ask(operation, {"tenant": self._tenant, **arguments})
        except Refused as refused:
            if arguments["durable"]:
                raise Retryable(str(refused), code="cache") from None
            return None
