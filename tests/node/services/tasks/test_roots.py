"""The folders that a task uses."""

from pathlib import Path

import msgspec

from collect_node.schema.spec import TaskSpec
from node.core.task_view import TaskReader
from node.services.tasks.hosts.roots import TaskRoots, list_plugin_paths
from plugins.catalog.registry import Registry
from sharding.ids import parse_task_id
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import open_host


def test_an_option_of_a_source_may_have_the_name_of_a_key_of_sinks() -> None:
    raw = {
        "mode": "full",
        "source": {"plugin": "sql", "path": "a.db", "query": "SELECT 1 AS k", "key": "k"},
        "sink": [{"plugin": "sqlite", "path": "b.db", "table": "t", "key": ["k"], "mode": "upsert"}],
    }
    assert list_plugin_paths(Registry.from_entry_points(), msgspec.convert(raw, TaskSpec)) == ["a.db", "b.db"]


async def test_a_submit_warns_of_plain_credentials(
    tmp_path: Path,
) -> None:
    harness = CoreHarness()
    harness.set_members()
    source = {"plugin": "csv", "path": "https://x.org/?api_key=abc"}
    (ref,) = harness.submit(make_spec(source=source, sink=[{"plugin": "jsonl", "path": "out"}], schedule="0 0 1 1 *"))
    at = parse_task_id(ref)
    assert at is not None
    async with open_host(harness, tmp_path) as host:
        roots = TaskRoots(Registry.from_entry_points(), host.health)

        def warnings() -> list[str]:
            return roots.list_warnings(TaskReader(harness.core, at, harness.wall).effective.spec)

        (credential,) = warnings()
        assert "collect secrets set" in credential
