"""A column `_site` of a site's source keeps its values, wherever a batch names it."""

import msgspec
import pytest

from collect_node._plugin.changes import PREVIOUS_KEY, UNCHANGED, ChangeStep
from collect_node.plugin import Batch, Schema
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import AFTER_ALL_TRANSFORMS, Job, JobKey, Replay
from node.execution.host.plugins import JobPlugins
from node.execution.stages.buffering import free_site_field
from node.features.sites.jobs.rules import add_site
from plugins.catalog.capabilities import BUFFER_SINK
from tests.node.execution.conftest import JobHarness


def deliver(bench: JobHarness, batch: Batch, passed: tuple[int, ...] = ()) -> Batch:
    """Return the batch as the sink gets it from a task without transforms."""
    spec = TaskSpec(source={"plugin": "count"}, sink=[{"plugin": BUFFER_SINK, "task": "t", "created_ms": 1}])
    key = JobKey("task", "run", "solo", "0")
    replay = Replay(tuple(batch.records), passed) if passed else None
    job = Job(key=key, tenant="default", spec=msgspec.json.encode(spec), token=(1, "node", 1), replay=replay)
    return add_site(free_site_field(batch, JobPlugins(job, bench.make_host())), "rome")


@pytest.mark.parametrize(
    ("letter", "passed"),
    [({"_site": "north"}, 0), ({"_site": "rome", "_source_site": "north"}, AFTER_ALL_TRANSFORMS - 1)],
    ids=["rejected by the source", "returned by the main mesh"],
)
def test_a_replay_keeps_the_value(bench: JobHarness, letter: dict[str, str], passed: int) -> None:
    assert deliver(bench, Batch("", [letter], 0, 1), (passed,)).records == [{"_site": "rome", "_source_site": "north"}]


def test_a_change_names_the_new_column(bench: JobHarness) -> None:
    moved = {"_site": "north", "id": 1, PREVIOUS_KEY: {"_site": "south", "id": 1}, UNCHANGED: ["note"]}
    batch = deliver(bench, Batch("t", [moved], 0, 1, schema=Schema((), ("_site", "id")), change=ChangeStep()))
    assert batch.schema.key == ("_site", "_source_site", "id")
    assert batch.records[0][PREVIOUS_KEY] == {"_site": "rome", "_source_site": "south", "id": 1}
