"""The node's cache, as the plugins of one tenant see it. `node.services.cache` answers its questions."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from node.execution.plugin_context import Ask
from node.problems import Refused
from plugins.api import Retryable

LARGEST = 3 << 20
"""Bytes of a value, and of the values in one question. Twice as much still fits into a message between nodes."""


class TenantCache:
    """See `plugins.api.Cache`."""

    __slots__ = ("_ask", "_tenant")

    def __init__(self, ask: Ask, tenant: str) -> None:
        self._ask, self._tenant = ask, tenant

    async def get(self, kind: str, keys: Sequence[str], *, durable: bool = False) -> dict[str, bytes]:
        return await self._call("cache.get", kind=kind, keys=list(keys), durable=durable) or {}

    async def put(
        self, kind: str, entries: Mapping[str, bytes], *, ttl: float, durable: bool = False
    ) -> None:
        for portion in _portions(entries):
            await self._call("cache.put", kind=kind, entries=portion, ttl=ttl, durable=durable)

    async def _call(self, operation: str, **arguments: Any) -> Any:
        try:
            return await self._ask(operation, {"tenant": self._tenant, **arguments})
        except Refused as refused:
            if arguments["durable"]:
                raise Retryable(str(refused), code="cache") from None
            return None


def _portions(entries: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    portion: dict[str, bytes] = {}
    size = 0
    for key, value in entries.items():
        if len(value) > LARGEST:
            continue
        if size + len(value) > LARGEST:
            yield portion
            portion, size = {}, 0
        portion[key] = value
        size += len(value)
    if portion:
        yield portion
