"""dramatiq on Redis. Its client sends one task at a time, so several threads send."""

from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from tests.bench.queues import PAYLOAD, URL, measure_queue

broker = RedisBroker(url=URL)
dramatiq.set_broker(broker)
task = dramatiq.actor(lambda payload: None, actor_name="task")


def run_tasks(tasks: int) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(task.send, [PAYLOAD] * tasks))
    broker.join("default", interval=50)


if __name__ == "__main__":
    measure_queue(
        ["-m", "dramatiq", "tests.bench.queues.with_dramatiq", "--processes", "1", "--skip-logging"],
        run_tasks,
        10_000,
    )
