"""The folders that a task uses."""

from pathlib import Path

import msgspec

from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.task_view import TaskReader
from node.services.tasks.roots import TaskRoots, list_plugin_paths
from plugins.registry import Registry
from sharding.ids import parse_task_id
from tests.node.core.harness import CoreHarness, make_member, make_node_facts, make_spec
from tests.node.host import open_host


def test_an_option_of_a_source_may_have_the_name_of_a_key_of_sinks() -> None:
    raw = {
        "mode": "full",
        "source": {"plugin": "sql", "path": "a.db", "query": "SELECT 1 AS k", "key": "k"},
        "sink": [{"plugin": "sqlite", "path": "b.db", "table": "t", "key": ["k"], "mode": "upsert"}],
    }
    assert list_plugin_paths(Registry.from_entry_points(), msgspec.convert(raw, TaskSpec)) == ["a.db", "b.db"]


async def test_a_submit_warns_of_a_folder_that_another_node_lacks_and_of_plain_credentials(
    tmp_path: Path,
) -> None:
    harness = CoreHarness()
    harness.set_members()
    source = {"plugin": "csv", "path": "https://x.org/?api_key=abc"}
    (ref,) = harness.submit(make_spec(source=source, sink=[{"plugin": "jsonl", "path": "out"}], schedule="0 0 1 1 *"))
    at = parse_task_id(ref)
    assert at is not None
    async with open_host(harness, tmp_path) as host:
        roots = TaskRoots(host.core, Registry.from_entry_points(), host.health)

        def warnings() -> list[str]:
            return roots.list_warnings(TaskReader(harness.core, at, harness.wall).effective.spec)

        here = msgspec.structs.replace(make_node_facts("a"), roots=host.health.roots)
        harness.core.handle_message(NodeId("a"), here, harness.now, harness.wall)
        (credential,) = warnings()
        assert "collect secrets set" in credential
        harness.set_members(make_member("a"), make_member("b"))
        harness.core.handle_message(NodeId("a"), here, harness.now, harness.wall)
        assert [warning.startswith("root default is not shared") for warning in warnings()] == [False, True]
