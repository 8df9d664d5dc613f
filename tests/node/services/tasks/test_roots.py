"""The folders that a task uses."""

from pathlib import Path

import msgspec

from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.task_view import TaskReader
from node.services.tasks.roots import TaskRoots, paths_of
from plugins.registry import Registry
from sharding.ids import parse
from tests.node.core.harness import Desk, facts_of, member, spec
from tests.node.host import host_of


def test_an_option_of_a_source_may_have_the_name_of_a_key_of_sinks() -> None:
    raw = {
        "mode": "full",
        "source": {"plugin": "sql", "path": "a.db", "query": "SELECT 1 AS k", "key": "k"},
        "sink": [{"plugin": "sqlite", "path": "b.db", "table": "t", "key": ["k"], "mode": "upsert"}],
    }
    assert paths_of(Registry.installed(), msgspec.convert(raw, TaskSpec)) == ["a.db", "b.db"]


async def test_a_submit_warns_of_a_folder_that_another_node_lacks_and_of_plain_credentials(
    tmp_path: Path,
) -> None:
    desk = Desk()
    desk.join()
    source = {"plugin": "csv", "path": "https://x.org/?api_key=abc"}
    (ref,) = desk.submit(spec(source=source, sink=[{"plugin": "jsonl", "path": "out"}], schedule="0 0 1 1 *"))
    at = parse(ref)
    assert at is not None
    async with host_of(desk, tmp_path) as host:
        roots = TaskRoots(host.core, Registry.installed(), host.health)

        def warnings() -> list[str]:
            return roots.warnings(TaskReader(desk.core, at, desk.wall).effective.spec)

        here = msgspec.structs.replace(facts_of("a"), roots=host.health.roots)
        desk.core.receive(NodeId("a"), here, desk.now, desk.wall)
        (credential,) = warnings()
        assert "collect secrets set" in credential
        desk.join(member("a"), member("b"))
        desk.core.receive(NodeId("a"), here, desk.now, desk.wall)
        assert [warning.startswith("root default is not shared") for warning in warnings()] == [False, True]
