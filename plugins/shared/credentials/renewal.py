"""Keeps a credential until it is due for renewal.

A credential is due after its `lifetime`. If it states when it expires, it is also due `RENEWAL_MARGIN` before that, or
after half of its remaining time if that is later. While it is known to be valid, a failed renewal is no error.
"""

import asyncio
import math
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Generic, NamedTuple, TypeVar

from collect_node.plugin import CollectError, Retryable

ValueT = TypeVar("ValueT")

DEFAULT_LIFETIME = 300.0
"""Seconds. A third of the life of an RDS token."""
RENEWAL_MARGIN = 600.0
"""Seconds. A library that is handed the keys can use them at least this long, unless they were issued for less."""
RETRY_DELAY = 30.0
"""Seconds between attempts to renew a credential that is still valid."""
MAX_MASKED = 8
"""The latest texts that stay masked. Each one makes masking slower, and a job may run for months."""


class Issued(NamedTuple):
    """A credential that was issued.

    `secrets`: the texts to mask. `expires_at`: seconds since the epoch; infinite if it is not known.
    """

    secrets: tuple[str, ...]
    expires_at: float = math.inf


class Renewable(Generic[ValueT]):
    """Implements `RenewedSecret`. `issue` fetches a new value, and raises CollectError. `label` names it in errors."""

    def __init__(
        self,
        label: str,
        issue: Callable[[], tuple[ValueT, Issued]],
        lifetime: float = DEFAULT_LIFETIME,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._label = label
        self._issue = issue
        self._lifetime = lifetime
        self._clock = clock
        self._lock = threading.Lock()
        self._value: ValueT | None = None
        self._expires_at = math.inf
        self._masked: tuple[str, ...] = ()
        self._masks = weakref.WeakValueDictionary[int, set[str]]()
        self._masks_lock = threading.Lock()
        self.due_at = 0.0

    def add_to_mask(self, mask: set[str]) -> None:
        """Keep the latest values in this set of texts to be masked, for as long as the set exists."""
        with self._masks_lock:
            self._masks[id(mask)] = mask
            mask.update(self._masked)

    def _update_masks(self, secrets: tuple[str, ...]) -> None:
        with self._masks_lock:
            known = (*(text for text in self._masked if text not in secrets), *filter(None, secrets))
            self._masked = known[-MAX_MASKED:]
            for mask in self._masks.values():
                mask.update(self._masked)
                mask.difference_update(known[:-MAX_MASKED])

    def read(self) -> ValueT:
        with self._lock:
            if self._clock() >= self.due_at:
                self._renew_value()
            assert self._value is not None
            return self._value

    async def fetch(self) -> ValueT:
        if self._value is not None and self._clock() < self.due_at:
            return self._value
        thread = ThreadPoolExecutor(1)  # all threads of the loop may be waiting for this call
        try:
            return await asyncio.get_running_loop().run_in_executor(thread, self.read)
        finally:
            thread.shutdown(wait=False)

    def discard(self) -> None:
        self.due_at = 0.0
        self._expires_at = math.inf

    def _renew_value(self) -> None:
        try:
            value, issued = self._issue()
            self._update_masks(issued.secrets)
            if issued.expires_at <= self._clock():
                raise Retryable(
                    f"{self._label}: the new credentials have already expired; check the clock of this host",
                    code="expired",
                )
        except CollectError:
            stays_valid = self._expires_at < math.inf and self._clock() + 2 * RETRY_DELAY < self._expires_at
            if not stays_valid:
                raise
            self.due_at = self._clock() + RETRY_DELAY
            return

        now = self._clock()
        self._value = value
        self._expires_at = issued.expires_at
        margin = min(RENEWAL_MARGIN, (issued.expires_at - now) / 2)
        self.due_at = min(now + self._lifetime, issued.expires_at - margin)
