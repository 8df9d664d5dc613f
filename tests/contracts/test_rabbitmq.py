"""The contract of the RabbitMQ plugins, on a server."""

import pytest

from collect_node.plugin.testing import SinkTarget, check_sink, check_source
from plugins.rabbitmq.sink import RabbitSink
from plugins.rabbitmq.source import RabbitSource
from tests.plugins.queues import ScratchQueue
from tests.plugins.sample_data import make_request

pytestmark = pytest.mark.core


async def test_the_source_meets_the_contract(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    rows = [{"id": number, "text": f"ü {number}"} for number in range(60)]
    await queue.put(rows)
    options = RabbitSource.Options(url=rabbitmq, queue=queue.name, idle_timeout=0.3)
    request = make_request(mode="incremental")
    await check_source(RabbitSource, options, request=request, expected=rows, sizes=(7,))


async def test_the_sink_meets_the_contract(rabbitmq: str) -> None:
    def target(_: str) -> SinkTarget:
        queue = ScratchQueue(rabbitmq)
        return SinkTarget(options=RabbitSink.Options(url=rabbitmq, routing_key=queue.name), stored=queue.peek_messages)

    await check_sink(RabbitSink, target)
