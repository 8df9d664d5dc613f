"""One GET in Celery, with requests and gevent."""

import requests
from celery import Celery

from tests.bench.queues import URL
from tests.bench.queues.fetching import RESULTS_URL, describe_records, measure_fetches

app = Celery(broker=URL, backend=RESULTS_URL)
app.conf.update(task_acks_late=True)
session = requests.Session()


def fetch_url(url: str) -> str:
    return describe_records(session.get(url).json())


task = app.task(fetch_url, name="fetch")


def submit_tasks(urls: list[str]) -> None:
    for url in urls:
        task.delay(url)


if __name__ == "__main__":
    worker = ["-m", "celery", "--quiet", "--app", "tests.bench.queues.fetch_with_celery", "worker"]
    measure_fetches([*worker, "--pool", "gevent", "--concurrency", "32", "--loglevel", "ERROR"], submit_tasks)
