"""What the intake of tasks and the publisher of events share: how they connect, and the end of a session."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from node.config.stores import StoreConfig
from node.runtime.calls import run_concurrently
from plugins.rabbitmq.connection import RabbitOptions
from plugins.rabbitmq.publisher import ALARM, Publisher


class _BrokerOptions(RabbitOptions):
    """The URL comes from node.toml and not from a task, so it may name files of the host."""

    url_options = RabbitOptions.url_options | {"cafile", "capath"}


def build_options(config: StoreConfig) -> RabbitOptions:
    """Build the options for a new connection. The file with the password is read each time."""
    return _BrokerOptions(url=config.url, password=config.read_password())


def create_publisher(options: RabbitOptions, on_failure: Callable[[str], None]) -> Publisher:
    """Create a publisher that reports an alarm of the server as a failure of the store, and waits for its end."""

    async def report_alarm() -> None:
        on_failure(ALARM)

    return Publisher(options, on_alarm=report_alarm)


async def run_until_one_ends(*jobs: Coroutine[Any, Any, Any]) -> None:
    """Run the jobs of one connection until the first has ended, and raise its error."""
    async with run_concurrently(*jobs) as ends:
        done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if not (end := done.pop()).cancelled():  # the driver cancels calls on a closed channel
            end.result()
