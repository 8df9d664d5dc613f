"""One GET in taskiq, with aiohttp and a Redis stream."""

import asyncio
import functools

import aiohttp
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from tests.bench.queues import URL
from tests.bench.queues.fetching import RESULTS_URL, describe_records, measure_fetches

broker = RedisStreamBroker(URL, consumer_id="0").with_result_backend(RedisAsyncResultBackend(RESULTS_URL))
get_session = functools.cache(aiohttp.ClientSession)


async def fetch_url(url: str) -> str:
    async with get_session().get(url) as response:
        return describe_records(await response.json())


task = broker.register_task(fetch_url, "fetch")


async def submit_tasks(urls: list[str]) -> None:
    await broker.startup()
    for url in urls:
        await task.kiq(url)


if __name__ == "__main__":
    worker = ["-m", "taskiq", "worker", "tests.bench.queues.fetch_with_taskiq:broker", "--workers", "1"]
    with asyncio.Runner() as loop:
        measure_fetches([*worker, "--log-level", "ERROR"], lambda urls: loop.run(submit_tasks(urls)))
