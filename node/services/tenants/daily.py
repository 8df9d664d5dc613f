"""What each node has counted for each tenant today. Counts outlast a restart of this node and the death of others."""

import asyncio
import contextlib
import time
from pathlib import Path

import msgspec
from structlog import get_logger

from node.runtime.quotas import DAY
from state.storage.durable import replace_file

VERSION = 1
CountsByTenant = dict[str, dict[str, dict[str, int]]]
"""Tenant -> quota -> node -> count."""

log = get_logger(__name__)


class DailyCounts:
    def __init__(self, path: Path) -> None:
        self._path, self._day, self._counts = path, 0, CountsByTenant()
        self._changed = False
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):  # the counts then start at 0
            _, self._day, self._counts = msgspec.json.decode(path.read_bytes(), type=tuple[int, int, CountsByTenant])

    def roll_day(self) -> int:
        """Return today as days since 1970, and drop the counts of an earlier day."""
        if (day := int(time.time() // DAY)) != self._day:
            self._day, self._counts = day, {}
        return day

    def get_counts(self, tenant: str, quota: str) -> dict[str, int]:
        """Return the count of each node."""
        return self._counts.setdefault(tenant, {}).setdefault(quota, {})

    def raise_to(self, tenant: str, quota: str, node: str, count: int) -> None:
        if count > self.get_counts(tenant, quota).get(node, 0):
            self.get_counts(tenant, quota)[node], self._changed = count, True

    async def save(self) -> None:
        if self._changed:
            self._changed = False
            data = msgspec.json.encode((VERSION, self._day, self._counts))
            try:
                await asyncio.to_thread(replace_file, self._path, data)
            except OSError as error:
                log.warning("the daily use of the tenants was not saved", error=error.strerror)
