"""Which stages a job gets, and what a stage may do while the source is read."""

import dataclasses
from typing import Any

import msgspec
import pytest

from collect_node.schema.access import TenantPolicy
from node.execution.host.plugin_host import Cadence
from node.execution.host.plugins import JobPlugins
from node.execution.stages.assembly import list_stages
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.pipeline.commits import StoreFactory
from tests.tools.reference import ROOT, load_project_plugins

MASK = {"transform": [{"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": "KEY"}}]}


@pytest.mark.parametrize(("spec", "expected"), [({}, []), (MASK, ["TransformStage"])])
def test_a_copy_of_a_table_has_only_the_stages_that_it_asks_for(
    bench: JobHarness, spec: dict[str, Any], expected: list[str]
) -> None:
    host = dataclasses.replace(bench.make_host(), registry=load_project_plugins(ROOT))
    table = {"plugin": "sql", "table": "customers"}
    copy = job(table | {"path": "shop.db"}, table | {"path": "copy.duckdb"}, spec=spec, replaces=True)
    assert [stage.__name__ for stage in list_stages(JobPlugins(copy, host))] == expected


async def test_a_shard_beyond_its_quota_commits_and_continues_later(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    bench.cadence = Cadence(commit_bytes=1)
    policy = msgspec.convert({"storage": 1}, TenantPolicy)

    first = await bench.run(job({"total": 30, "size": 10}, sink, policy=policy))
    assert (first.code, first.retryable, first.counts.written) == ("quota", True, 10)

    second = await bench.run(job({"total": 30, "size": 10}, sink, resume=first.position))
    assert second.state == "done"
    assert stored.all_records() == [*range(1, 31)]
