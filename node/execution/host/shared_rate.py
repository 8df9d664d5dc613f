"""Waits for the reservations and concurrency permits of a rate key. `node.services.resources` grants them.

A key is *closed* while it admits no requests, because the server has reported a rate limit.
"""

import asyncio
import contextlib
import math
import uuid
from collections.abc import Awaitable, MutableMapping
from typing import Any

import msgspec

from collect_node._plugin.context import Budget, Permit
from collect_node.plugin import Permanent, Retryable
from collect_node.schema.spec import DEFAULT_PRIORITY
from node.base.calls import Ask
from node.base.clock import read_boottime
from node.base.problems import Refused
from node.execution.host.plugin_calls import (
    ListResources,
    ReadKeyLimits,
    ReportResponse,
    RequestPermit,
    RequestReservations,
    Reservations,
)
from node.execution.host.plugin_context import RateLimiter, Unlimited

MAX_LATENESS = 0.1
"""Seconds by which a request may be late for its reservation. Later it asks again, so that requests do not bunch up."""
MAX_HARMLESS_LATENESS = 1.0
"""Seconds by which a request may be late for its reservation if too few are waiting to matter at the key's rate."""
LIMITS_TTL = 1.0
"""Seconds for which a process remembers which limits a key has."""
MAX_KEY_CLIENTS = 1000
RETRY_DELAY = 0.2
RENEWAL_INTERVAL = 1.0
"""Seconds between the renewals of a permit."""
GRANT_TIMEOUT = 20.0
"""Seconds to keep trying while no node grants reservations. Then the attempt fails, so that the task shows why."""
MAX_WAIT_IN_PLACE = 2.0
"""Seconds for which a request waits after the server's rate limit. Then the attempt ends, so that other jobs run."""
CLOSED_KEY_TIMEOUT = 86_400.0
"""Seconds without progress after which a shard stops waiting for the rate limit of its key's server to end."""
CLOSED_KEY = ", which is closed because the server has reported a rate limit"
BACKGROUND_PRIORITY = -1
"""The priority of the requests of a task that never ends. It is low, because a new task would otherwise wait for ever.
"""


def qualify_rate_key(tenant: str, key: str) -> str:
    """Prefix the key with the tenant, because each tenant has its own keys."""
    return key if tenant == "default" else f"{tenant}:{key}"


def explain_missing_limit(key: str) -> str:
    return f"the key {key!r} has no limit; an admin sets one with `collect config set concurrency.{key} '{{max = 4}}'`"


class _ReservationKind(msgspec.Struct, frozen=True):
    """The fields of `RequestReservations` that the requests of one call have in common."""

    amount: float
    rate: float | None
    priority: int
    needs_rate: bool


class _Reservation(msgspec.Struct, frozen=True):
    """The answer for one request. `at`: the time of its reservation on this host's clock; None if it has got none."""

    at: float | None
    answer: Reservations


class KeyClient:
    """Asks the node about one rate key for all jobs of a process. Requests in one round of the loop share a call."""

    def __init__(self, ask: Ask, key: str) -> None:
        self.ask = ask
        self.key = key
        self.waiting_count = 0
        """The number of requests that have asked for a reservation and were not sent yet."""
        self._limits = (False, False)
        self._limits_until = -math.inf
        self._reading_limits: asyncio.Task[None] | None = None
        self._unsent: dict[_ReservationKind, list[asyncio.Future[_Reservation]]] = {}
        self._calls: set[asyncio.Task[None]] = set()
        self._clock_offset = math.inf
        """This host's clock minus the coordinator's, plus the shortest time that an answer has taken."""

    async def read_limits(self) -> tuple[bool, bool]:
        """Return whether the key has a concurrency limit, and whether it has a rate.

        The answer is cached for `LIMITS_TTL`, unless the key has neither, because that answer ends an attempt.
        """
        if read_boottime() >= self._limits_until or not any(self._limits):
            self._reading_limits = self._reading_limits or asyncio.create_task(self._fetch_limits())
            await asyncio.shield(self._reading_limits)  # other requests wait for the same call
        return self._limits

    async def _fetch_limits(self) -> None:
        try:
            self._limits = await self.ask(ReadKeyLimits(self.key))
            self._limits_until = read_boottime() + LIMITS_TTL
        finally:
            self._reading_limits = None

    def request_reservation(self, kind: _ReservationKind) -> Awaitable[_Reservation]:
        """Ask for one reservation. Awaiting the result raises Refused if the node refuses the call."""
        if kind not in self._unsent:
            self._unsent[kind] = []
            call = asyncio.create_task(self._send_requests(kind))
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
        reservation: asyncio.Future[_Reservation] = asyncio.get_running_loop().create_future()
        self._unsent[kind].append(reservation)
        return reservation

    async def _send_requests(self, kind: _ReservationKind) -> None:
        reservations = self._unsent.pop(kind)
        sent_at = read_boottime()
        try:
            answer = await self.ask(RequestReservations(self.key, len(reservations), *msgspec.structs.astuple(kind)))
        except Exception as error:  # noqa: BLE001 -- each request raises it
            for reservation in reservations:
                if not reservation.done():
                    reservation.set_exception(error)
            return

        answered_at = self._convert_time(answer.now, sent_at)
        delays = iter(answer.delays)
        for reservation in reservations:
            if not reservation.done():  # otherwise its job was stopped
                delay = next(delays, None)
                reservation.set_result(_Reservation(None if delay is None else answered_at + delay, answer))

    def _convert_time(self, answered_at: float, sent_at: float) -> float:
        """Convert the time of an answer from the clock of the answering node to this host's clock.

        It uses the offset of the fastest answer so far, so that an answer that was held up delays no reservation.
        """
        is_other_clock = answered_at + self._clock_offset < sent_at
        offset = read_boottime() - answered_at
        if is_other_clock or offset < self._clock_offset:
            self._clock_offset = offset
        return answered_at + self._clock_offset


def ensure_key_client(clients: MutableMapping[str, KeyClient], ask: Ask, key: str) -> KeyClient:
    """Return the client of a rate key from `clients`, or add a new one."""
    try:
        return clients[key]
    except KeyError:
        client = clients[key] = KeyClient(ask, key)
        return client


class _Request(msgspec.Struct):
    """One request to the server.

    Attributes:
        claim: The id of its concurrency permit, if the key has such a limit.
        renewal: Keeps that permit from expiring.
        probe: The id of the probe, if this request tests whether the rate limit that the server reported has ended.
        waited: The seconds that it has waited for such a rate limit to end.

    """

    kind: _ReservationKind
    permit: Permit
    claim: str = ""
    renewal: asyncio.Task[None] | None = None
    probe: str = ""
    waited: float = 0.0


class SharedRate:
    """The `Budget` of a shard whose rate and concurrency are shared with other tasks through a rate key.

    After the server has reported a rate limit, `take` and `acquire_permit` wait up to `MAX_WAIT_IN_PLACE`. Then they
    raise a Retryable that uses up no attempt.

    Args:
        client: The process's client for the key.
        own: The shard's own rate limit, which also applies.
        rate: The rate that the task states. It is shared if the settings have no rate for the key.
        priority: The priority of the task.

    """

    def __init__(
        self, client: KeyClient, own: Budget, *, rate: float | None = None, priority: int = DEFAULT_PRIORITY
    ) -> None:
        self._client = client
        self._ask = client.ask
        self._key = client.key
        self._shard_budget = own
        self._first_rate = rate
        self._priority = priority
        self.refusal: Refused | None = None
        """Why the last request for reservations was refused."""

    @property
    def _rate(self) -> float | None:
        """The rate that the task states. A running job learns of a higher one only through its own share of it."""
        own = self._shard_budget
        if self._first_rate and isinstance(own, RateLimiter) and own.rate:
            return max(self._first_rate, own.rate)
        return self._first_rate

    async def take(self, amount: float = 1) -> None:
        await self._shard_budget.take(amount)
        request = _Request(_ReservationKind(amount, self._rate, self._priority, needs_rate=True), Permit())
        await self._wait_for_reservation(request)
        if request.probe:  # the caller cannot report its response, so the other requests must not wait for it
            await self._report_response(request)

    def acquire_permit(self) -> contextlib.AbstractAsyncContextManager[Permit]:
        """Hold a concurrency permit during the block, and wait for a reservation before it begins."""
        return _PermitBlock(self)

    async def begin_request(self) -> _Request:
        """Wait until one request may be sent. The caller must then call `end_request`.

        The reservation comes last, because any wait after it would bunch up requests.
        """
        await self._shard_budget.take(1)
        limited, rated = await self._client.read_limits()
        if not (limited or rated or self._rate):
            raise Retryable(explain_missing_limit(self._key), code="rate")

        request = _Request(_ReservationKind(1, self._rate, self._priority, needs_rate=not limited), Permit())
        try:
            if limited:
                request.claim = uuid.uuid4().hex
                await self.wait_for_permit(request.claim)
                request.renewal = asyncio.create_task(self._renew_permit_forever(request.claim))
            await self._wait_for_reservation(request)
        except BaseException:
            await self.end_request(request)
            raise
        return request

    async def end_request(self, request: _Request) -> None:
        try:
            # Report before the permit is released, so that its next holder finds the key closed.
            if request.permit.is_rate_limited or request.probe:
                await self._report_response(request)
        finally:
            if request.renewal is not None:
                request.renewal.cancel()
            if request.claim:
                await self._send_update(RequestPermit(self._key, request.claim, "release", request.permit.outcome))

    async def wait_for_permit(self, request: str) -> None:
        """Wait for a permit. The caller must renew and release it."""
        claim = RequestPermit(self._key, request, "claim", priority=self._priority)
        answered_at = read_boottime()
        while True:
            try:
                if await self._ask(claim):
                    return
            except Refused as refused:
                await self._pause_after_refusal(refused, answered_at)
            else:
                answered_at = read_boottime()
                self.refusal = None

    async def _renew_permit_forever(self, request: str) -> None:
        while not _is_current_task_cancelled():  # on Python 3.11 a call can swallow the cancel
            await asyncio.sleep(RENEWAL_INTERVAL)
            await self._send_update(RequestPermit(self._key, request, "renew"))

    async def _report_response(self, request: _Request) -> None:
        permit = request.permit
        await self._send_update(ReportResponse(self._key, request.probe, permit.is_rate_limited, permit.retry_after))

    async def _send_update(self, call: RequestPermit | ReportResponse) -> None:
        """Send a message that may be lost. Permits and probes expire, and the next response repeats a rate limit."""
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(RENEWAL_INTERVAL):
                await self._ask(call)

    async def _pause_after_refusal(self, refused: Refused, answered_at: float) -> None:
        """Wait before the next call. Raises Retryable if no node has answered for `GRANT_TIMEOUT`."""
        self.refusal = refused
        if read_boottime() > answered_at + GRANT_TIMEOUT:
            raise Retryable(f"no turn for the rate_key {self._key}: {refused}", code="rate") from None
        await asyncio.sleep(RETRY_DELAY)

    async def _wait_for_reservation(self, request: _Request) -> None:
        self._client.waiting_count += 1
        answered_at = read_boottime()
        try:
            while True:
                try:
                    reservation = await self._client.request_reservation(request.kind)
                except Refused as refused:
                    await self._pause_after_refusal(refused, answered_at)
                    continue
                if await self._follow_answer(request, reservation.at, reservation.answer):
                    return
                answered_at = read_boottime()
                self.refusal = None
        finally:
            self._client.waiting_count -= 1

    async def _follow_answer(self, request: _Request, at: float | None, answer: Reservations) -> bool:
        """Wait as the answer says. Returns whether the request may be sent now. Raises Retryable."""
        if at is None:
            if answer.is_closed:
                self._count_closed_wait(request, answer.retry_after)
            await asyncio.sleep(answer.retry_after)
            return False

        request.probe = answer.probe
        lateness = read_boottime() - at
        if lateness < 0:
            await asyncio.sleep(-lateness)
            lateness = read_boottime() - at
        return (
            lateness <= MAX_LATENESS or bool(request.probe) or lateness <= self._compute_max_lateness(answer.interval)
        )

    def _compute_max_lateness(self, interval: float) -> float:
        if self._client.waiting_count * interval <= MAX_LATENESS / 10:
            return MAX_HARMLESS_LATENESS
        return max(MAX_LATENESS, interval / 2)

    def _count_closed_wait(self, request: _Request, wait: float) -> None:
        """Count a request's wait for the server's rate limit. Raises Retryable beyond `MAX_WAIT_IN_PLACE`."""
        request.waited += wait
        if request.waited > MAX_WAIT_IN_PLACE:
            raise Retryable(
                f"waiting for the rate_key {self._key}{CLOSED_KEY}",
                after=max(wait, MAX_WAIT_IN_PLACE),
                give_up_after=CLOSED_KEY_TIMEOUT,
                code="busy",
            )


class _PermitBlock:
    """The block of `SharedRate.acquire_permit`. A class costs a third of the calls of a generator."""

    def __init__(self, rate: SharedRate) -> None:
        self._rate = rate

    async def __aenter__(self) -> Permit:
        self._request = await self._rate.begin_request()
        return self._request.permit

    async def __aexit__(self, *_: object) -> None:
        await self._rate.end_request(self._request)


def _is_current_task_cancelled() -> bool:
    """Check whether the current asyncio task is being cancelled.

    This is a separate function because a coroutine that refers to its own task forms a reference cycle, which only a
    garbage collection frees.
    """
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class TenantResources(msgspec.Struct, frozen=True):
    """The `Resources` that a plugin gets: permits for the rate keys of its tenant, and their status."""

    ask: Ask
    tenant: str

    def allocate(self, key: str) -> contextlib.AbstractAsyncContextManager[Permit]:
        if ":" in key:  # it would name the key of another tenant
            raise Permanent(f"the key {key!r} has a colon; leave out the tenant", code="rate")
        return SharedRate(KeyClient(self.ask, qualify_rate_key(self.tenant, key)), Unlimited()).acquire_permit()

    async def status(self) -> list[dict[str, Any]]:
        return list(msgspec.to_builtins(await self.ask(ListResources(self.tenant))))
