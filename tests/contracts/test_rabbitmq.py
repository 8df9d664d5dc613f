"""The contract of the RabbitMQ plugins, on a server."""

from collect_node.plugin.testing import SinkTarget, check_sink, check_source
from plugins.rabbitmq.sink import RabbitSink
from plugins.rabbitmq.source import RabbitSource
from tests.plugins.queues import Queue
from tests.plugins.sample_data import full


async def test_source(rabbitmq: str) -> None:
    queue = Queue(rabbitmq)
    rows = [{"id": number, "text": f"ü {number}"} for number in range(60)]
    await queue.put(rows)
    options = RabbitSource.Options(url=rabbitmq, queue=queue.name, idle_timeout=0.3)
    request = full(mode="incremental")
    await check_source(RabbitSource, options, request=request, expected=rows, sizes=(7,))


async def test_sink(rabbitmq: str) -> None:
    def target(_: str) -> SinkTarget:
        queue = Queue(rabbitmq)
        return SinkTarget(options=RabbitSink.Options(url=rabbitmq, routing_key=queue.name), stored=queue.messages)

    await check_sink(RabbitSink, target)
