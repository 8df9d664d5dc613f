"""dramatiq on Redis. Its client sends one task at a time, so several threads send."""

from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from tests.bench.queues import PAYLOAD, URL, measure

broker = RedisBroker(url=URL)
dramatiq.set_broker(broker)
task = dramatiq.actor(lambda payload: None, actor_name="task")


def run(tasks: int) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(task.send, [PAYLOAD] * tasks))
    broker.join("default", interval=50)


if __name__ == "__main__":
    measure(
        ["-m", "dramatiq", "tests.bench.queues.with_dramatiq", "--processes", "1", "--skip-logging"],
        run,
        10_000,
    )
