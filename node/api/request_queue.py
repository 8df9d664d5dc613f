"""Keeps a node responsive when more requests arrive than it can answer.

Reads and submits get a limited time in each turn of the event loop, and otherwise wait for the next turn. So turns stay
short, and health checks, other nodes and commands such as pause are still served. A request gets 429 only if it has
waited long, and among many others. Neither a burst nor a few clients of a slow node are refused.

`SubmitThrottle` covers the other kind of overload, in which tasks that were already accepted make the loop late.
"""

import asyncio
import random
import time
from collections import Counter

from aiohttp import web

from node.api.context import get_caller
from node.api.route import get_route
from node.base.problems import build_refusal

TURN_SECONDS = 0.05
"""A tenant's requests may begin for this long after its first one in a turn."""
MAX_WAIT = 1.5
"""Seconds. Clients and load balancers must get the refusal before they time out and retry."""
SHORT_QUEUE = 100
"""This many requests of a tenant may wait for any time. It is the usual size of a client's connection pool."""
RETRY_AFTER = (3, 15)
"""A range of seconds. Refusals cost CPU time too, so the clients must not return soon, or all together."""


class RequestQueue:
    """Each tenant has its own time and its own count, so the crowd of one does not get another refused."""

    def __init__(self) -> None:
        self._turn_ends_at: dict[str | None, float] = {}
        self._waiting = Counter[str | None]()

    async def admit_request(self, request: web.Request) -> None:
        """Wait until the request may begin. Raises Refused 429."""
        route = get_route(request)
        tenant = get_caller(request).tenant
        if route is None or not route.is_queued or self._claim_turn(tenant):
            return

        deadline = time.monotonic() + MAX_WAIT
        self._waiting[tenant] += 1
        try:
            while not self._claim_turn(tenant):
                await asyncio.sleep(0)  # the loop resumes the requests in their order of arrival
                is_overdue = time.monotonic() > deadline and self._waiting[tenant] > SHORT_QUEUE
                has_client_left = request.transport is None
                if is_overdue or has_client_left:
                    detail = "this node is overloaded with requests; send this one again in a few seconds"
                    raise build_refusal(429, "overloaded", detail, retry_after=random.randint(*RETRY_AFTER))
        finally:
            self._waiting[tenant] -= 1

    def _claim_turn(self, tenant: str | None) -> bool:
        """Return whether the tenant has time left in this turn. Its first call in a turn starts that time."""
        if tenant in self._turn_ends_at:
            return time.monotonic() < self._turn_ends_at[tenant]
        self._turn_ends_at[tenant] = time.monotonic() + TURN_SECONDS
        asyncio.get_running_loop().call_soon(self._turn_ends_at.pop, tenant)
        return True
