"""An API whose pages end early, overlap, shift or are refused meets each way of paging, each write mode and each sink.

The history is: a good run, a run with the fault, and a good run. After the second, the sink equals the model, or the
run has failed and the earlier rows are intact. Only the faults in `STOPS` may fail it, and they must.
"""

import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from collect_node import Client
from collect_node.plugin import Record
from collect_node.schema.tasks import Run
from tests.combinations.destinations import Destination, destination, node  # noqa: F401 -- fixtures
from tests.combinations.paged_api import FAULTS, PAGINGS, PagedApi, serve_paged_api
from tests.combinations.plan import SEED
from tests.node.running import RunningNode
from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.slow

STOPS = {"short", "refused"}
WRITES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "replace": ({}, {}),
    "delete": ({}, {"mode": "upsert", "key": ["id"], "on_delete": "delete"}),
    "incremental": ({"mode": "incremental", "incremental": {"field": "version"}}, {"key": ["id"]}),
}
"""A write mode -> the options of the task, and of its sink."""
SINKS = ("sqlite", "postgresql", "mongodb", "parquet", "delta")
CASES = [
    pytest.param(
        fault,
        paging,
        write,
        sink,
        marks=[pytest.mark.core] if sink in ("sqlite", "postgresql", "parquet") else [],
    )
    for number, (fault, paging) in enumerate(itertools.product(FAULTS, PAGINGS))
    for shift, write in enumerate(WRITES)
    if (sink := SINKS[(number + shift + SEED) % len(SINKS)]) != "parquet" or write == "replace"
]


@pytest.fixture
def api() -> Iterator[PagedApi]:
    with serve_paged_api() as served:
        yield served


def make_rows(numbers: range, *, first_version: int) -> list[Record]:
    """Make a list whose newest rows are at its top."""
    return [{"id": number, "version": first_version + number} for number in reversed(numbers)]


def list_pairs(rows: list[Record]) -> list[tuple[int, int]]:
    return sorted((row["id"], row["version"]) for row in rows)


@pytest.mark.parametrize(("fault", "paging", "write", "sink"), CASES)
def test_the_copy_equals_the_list_or_the_earlier_rows_stay(
    fault: str,
    paging: str,
    write: str,
    api: PagedApi,
    node: RunningNode,  # noqa: F811
    destination: Destination,  # noqa: F811
) -> None:
    name = f"{fault}-{paging}-{write}"
    table = name.replace("-", "_")
    task_options, sink_options = WRITES[write]
    source = api.locate_list(paging)
    if write == "incremental":
        source["params"] = source.get("params", {}) | {"since": "{since}"}
    spec = {"name": name, "source": source, "sink": destination.locate_table(table) | sink_options, **task_options}

    with Client(node.url) as client:

        def run_again() -> Run:
            client.run(name, check=False, timeout=HANG_TIMEOUT)
            run = client.get_task(name).run
            assert run is not None
            return run

        api.rows = make_rows(range(45), first_version=0)
        earlier = list_pairs(api.rows)
        client.wait(client.submit(spec)[0].id, timeout=HANG_TIMEOUT)
        assert list_pairs(destination.read_rows(table)) == earlier

        api.rows = make_rows(range(55), first_version=100)
        before = set(list_pairs(api.rows))
        api.fault = fault
        run = run_again()
        stored = list_pairs(destination.read_rows(table))
        after = set(list_pairs(api.rows))
        assert run.state == ("failed" if fault in STOPS else "succeeded"), run.error
        if fault in STOPS and write == "replace":
            assert stored == earlier
        elif fault in STOPS:  # an upsert shows its rows at each commit
            assert set(stored) <= {*earlier, *after}
            assert dict(earlier).keys() <= dict(stored).keys()
        else:
            assert run.warnings == []
            assert len(dict(stored)) == len(stored)
            assert before & after <= set(stored) <= before | after
            assert dict(before).keys() & dict(after).keys() <= dict(stored).keys()

        api.fault = "none"
        assert run_again().state == "succeeded"
        stored = list_pairs(destination.read_rows(table))
        assert after <= set(stored) if write == "incremental" else stored == sorted(after)
