"""Sets up a steward that has leased a job to another node."""

from msgspec import structs

from gossip.identity import NodeId
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_node_info, make_spec

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id", "start": 0}}


def lease_to_remote_executor(plugin: str, batch: str = "") -> tuple[CoreHarness, CoreHarness, str]:
    """A steward that has no plugin, an executor, and an incremental task whose first job has been leased."""
    bare = structs.replace(make_node_info("a"), plugins={})
    harnesses = [steward, executor] = [CoreHarness("a"), CoreHarness("b")]
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
        harness.core.handle_message(NodeId("a"), bare, harness.now, harness.wall)
        harness.flush()
    deliver_messages(*harnesses)
    advance_all(harnesses, 3.0)
    for number in range(20):
        (task,) = steward.submit(make_spec(plugin, **INCREMENTAL), key=f"k{number}", batch=batch)
        advance_all(harnesses, 1.0)
        if executor.jobs and steward.core.scheduler.tasks:
            return steward, executor, task
        executor.jobs.clear()
    raise AssertionError("no task of twenty has its steward there")
