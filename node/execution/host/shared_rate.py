"""Waits for the rate tokens and concurrency permits that tasks share. `node.services.resources` grants them."""

import asyncio
import contextlib
import dataclasses
import random
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec

from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.context import Budget, Permit
from node.calls import Ask
from node.clock import read_boottime
from node.execution.host.plugin_calls import (
    ListResources,
    ReadKeyLimits,
    ReportResponse,
    RequestAdmission,
    RequestPermit,
    RequestTurn,
)
from node.execution.host.plugin_context import Unlimited
from node.problems import Refused

MAX_LATENESS = 0.03
"""Seconds by which a shard may be late for its token. After that it asks again, so that requests do not bunch up."""
RETRY_DELAY = 0.2
RENEWAL_INTERVAL = 1.0
"""Seconds between the renewals of a permit."""
GRANT_TIMEOUT = 20.0
"""Seconds to keep trying while no node grants tokens. Then the attempt fails, so that the task shows why."""
MAX_WAIT_IN_PLACE = 2.0
"""Seconds for which a request waits for a closed key. For a longer wait the attempt ends, which frees its place."""
CLOSED_KEY_TIMEOUT = 86_400.0
"""Seconds without progress after which a shard stops waiting for a closed key, as for a rate limit of its own."""


def qualify_rate_key(tenant: str, key: str) -> str:
    """Prefix the key with the tenant, because each tenant has its own keys."""
    return key if tenant == "default" else f"{tenant}:{key}"


def explain_missing_limit(key: str) -> str:
    return f"the key {key!r} has no limit; an admin sets one with `collect config set concurrency.{key} '{{max = 4}}'`"


@dataclasses.dataclass
class _Request:
    """One request to the server. `waited`: the seconds for which it has waited for a closed key."""

    id: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)
    is_probe: bool = False
    waited: float = 0.0


class SharedRate:
    """A `Budget`. `own`: the shard's own limit, which also applies.

    `rate`: the task's rate. It is shared if the settings have no rate for the key.

    While a rate limit has closed the key, `take` and `acquire_permit` raise a Retryable that uses up no attempt.
    """

    def __init__(self, ask: Ask, key: str, own: Budget, rate: float | None = None) -> None:
        self._ask = ask
        self._key = key
        self._shard_budget = own
        self._rate = rate
        self._round_trip = 0.0
        """The shortest round trip so far. A distant node is always late by this much, so its turns stay spaced."""
        self.refusal: Refused | None = None
        """Why the last request for turns was refused."""

    async def take(self, amount: float = 1) -> None:
        await self._shard_budget.take(amount)
        request = _Request()
        await self._retry_until_granted(lambda: self._request_token(amount, request))
        if request.is_probe:  # the caller cannot report its response, so the other requests must not wait for it
            await self._report_response(request, Permit())

    @contextlib.asynccontextmanager
    async def acquire_permit(self) -> AsyncIterator[Permit]:
        """Acquire a permit and a token. The token comes last, because waiting after it would bunch up requests."""
        await self._shard_budget.take(1)
        limited, rated = await self._ask(ReadKeyLimits(self._key))
        if not (limited or rated or self._rate):
            raise Retryable(explain_missing_limit(self._key), code="rate")

        request = _Request()
        async with self._hold_permit(request.id) if limited else contextlib.nullcontext(Permit()) as permit:
            try:
                if rated or self._rate:
                    await self._retry_until_granted(lambda: self._request_token(1, request))
                else:
                    await self._retry_until_granted(lambda: self._request_admission(request))
                yield permit
            finally:
                # Report before the permit is released, so that its next holder finds the key closed.
                if permit.is_rate_limited or request.is_probe:
                    await self._report_response(request, permit)

    async def wait_for_permit(self, request: str) -> None:
        """Wait for a permit. The caller must renew and release it."""
        await self._retry_until_granted(lambda: self._ask(RequestPermit(self._key, request, "claim")))

    @contextlib.asynccontextmanager
    async def _hold_permit(self, request: str) -> AsyncIterator[Permit]:
        permit = Permit()
        renewal = None
        try:
            await self.wait_for_permit(request)
            renewal = asyncio.create_task(self._renew_permit_forever(request))
            yield permit
        finally:
            if renewal is not None:
                renewal.cancel()
            await self._send_update(RequestPermit(self._key, request, "release", permit.outcome))

    async def _renew_permit_forever(self, request: str) -> None:
        while not _is_current_task_cancelled():  # on Python 3.11 a call can swallow the cancel
            await asyncio.sleep(RENEWAL_INTERVAL)
            await self._send_update(RequestPermit(self._key, request, "renew"))

    async def _report_response(self, request: _Request, permit: Permit) -> None:
        await self._send_update(ReportResponse(self._key, request.id, permit.is_rate_limited, permit.retry_after))

    async def _send_update(self, call: RequestPermit | ReportResponse) -> None:
        """Send a message that may be lost. Permits and probes expire, and the next response repeats a rate limit."""
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(RENEWAL_INTERVAL):
                await self._ask(call)

    async def _retry_until_granted(self, attempt: Callable[[], Awaitable[bool]]) -> None:
        answered = read_boottime()
        while True:
            try:
                if await attempt():
                    return
                answered = read_boottime()
                self.refusal = None
            except Refused as refused:
                self.refusal = refused
                if read_boottime() > answered + GRANT_TIMEOUT:
                    raise Retryable(f"no turn for the rate_key {self._key}: {refused}", code="rate") from None
                await asyncio.sleep(RETRY_DELAY)

    async def _request_admission(self, request: _Request) -> bool:
        """Return True if the key admits the request. Otherwise wait briefly and return False, or raise Retryable."""
        admission = await self._ask(RequestAdmission(self._key, request.id))
        request.is_probe = admission.is_probe
        if not admission.wait:
            return True

        request.waited += admission.wait
        if request.waited > MAX_WAIT_IN_PLACE:
            raise Retryable(
                f"waiting for the rate_key {self._key}, which is closed because the server has reported a rate limit",
                after=max(admission.wait, MAX_WAIT_IN_PLACE),
                give_up_after=CLOSED_KEY_TIMEOUT,
                code="busy",
            )
        await asyncio.sleep(admission.wait)
        return False

    async def _request_token(self, amount: float, request: _Request) -> bool:
        sent_at = read_boottime()
        round_trip = self._round_trip
        try:
            granted, wait, interval = await self._ask(RequestTurn(self._key, amount, self._rate, request.id))
        except Refused as refused:
            if refused.problem.status != 429:
                raise
            await self._request_admission(request)  # the key is closed; a probe needs a token too
            return False

        elapsed = read_boottime() - sent_at
        self._round_trip = min(round_trip or elapsed, elapsed)
        await asyncio.sleep(wait if granted else wait * (0.5 + random.random()))  # so no shard is always first
        return bool(granted and read_boottime() <= sent_at + round_trip + wait + max(MAX_LATENESS, interval / 2))


def _is_current_task_cancelled() -> bool:
    """Check the current task. Do not keep it in its own coroutine: only a garbage collection, a stall, frees it."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class TenantResources(msgspec.Struct, frozen=True):
    """See `collect_node.plugin.context.Resources`."""

    ask: Ask
    tenant: str

    def allocate(self, key: str) -> contextlib.AbstractAsyncContextManager[Permit]:
        if ":" in key:  # it would name the key of another tenant
            raise Permanent(f"the key {key!r} has a colon; leave out the tenant", code="rate")
        return SharedRate(self.ask, qualify_rate_key(self.tenant, key), Unlimited()).acquire_permit()

    async def status(self) -> list[dict[str, Any]]:
        return list(msgspec.to_builtins(await self.ask(ListResources(self.tenant))))
