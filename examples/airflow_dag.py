"""An Airflow 3 DAG that runs the task `orders` on a node every hour. See docs/guides/airflow-and-dbt.md.

Airflow needs only the small package, `pip install ./collect_node`. The client finds the node through COLLECT_URL and
COLLECT_TOKEN, or else on this host.
"""

from datetime import UTC, datetime, timedelta

from airflow.sdk import dag, task

from collect_node import Client


@dag(schedule="@hourly", start_date=datetime(2026, 1, 1, tzinfo=UTC), catchup=False, max_active_runs=1)
def collect_orders():
    @task(retries=1, retry_delay=timedelta(seconds=10))
    def load_orders() -> dict[str, float]:
        """If the run does not succeed, `run` raises an exception with the cause, which fails this Airflow task."""
        result = Client().run("orders", timeout=3600)
        return {"records": result.records, "seconds": result.seconds}

    @task
    def report(counts: dict[str, float]) -> None:
        """Stands for the work that needs the new rows."""
        print(f"loaded {counts['records']} rows in {counts['seconds']} s")

    report(load_orders())


collect_orders()
