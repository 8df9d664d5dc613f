"""Requests take turns at the connections to a host, and no response waits for a slow one."""

import asyncio

from plugins.http.host_queue import HostQueue


async def test_a_hanging_request_and_a_cancelled_one_hold_up_no_response():
    queue = HostQueue(2)
    open_requests = []

    async def send(seconds):
        async with queue:
            open_requests.append(seconds)
            assert len(open_requests) <= 2
            try:
                await asyncio.sleep(seconds)
            finally:
                open_requests.remove(seconds)

    hanging, quick, hanging_later, queued, last = (asyncio.create_task(send(n)) for n in (900, 0, 900, 0, 0))
    await quick  # although others still wait for a connection
    queued.cancel()
    hanging.cancel()
    await last
    hanging_later.cancel()
    await asyncio.gather(hanging, hanging_later, queued, return_exceptions=True)
