"""Work moves away from a host on which it fails, and returns when the host is repaired."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node._plugin.faults import Fault
from collect_node.plugin import ShardPlan
from collect_node.schema.tasks import Task
from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.protocol.jobs import Job
from state.facts import StreamPlan
from tests.node.core.harness import CoreHarness, advance_all, make_member, make_spec

LOCAL = Fault(side="source", may_be_local=True)
NO_CONNECTION = {"error": "no connection", "code": "unreachable", "fault": LOCAL}
NO_LIBRARY = {"error": "no library", "code": "import", "fault": LOCAL, "retryable": False}
DAY = 86_400
NIGHTLY: dict[str, Any] = {"schedule": "0 3 * * *"}


class Mesh:
    """Three nodes. `fail(host, job)` returns the fields of the job's failure, or None if it succeeds."""

    def __init__(self) -> None:
        self.nodes = [CoreHarness(name) for name in "abc"]
        for node in self.nodes:
            node.set_members(*map(make_member, "abc"))
        advance_all(self.nodes, 5, pace=1)
        self.fail: Callable[[str, Job], dict[str, Any] | None] = lambda _host, _job: None

    def break_hosts(self, hosts: str, failure: dict[str, Any] = NO_CONNECTION, kind: str = "") -> None:
        self.fail = lambda host, job: failure if host in hosts and kind in ("", job.key.kind) else None

    def submit(self, plugin: str = "solo", *, count: int = 1, tenant: str = "t", **fields: Any) -> list[str]:
        return [self.nodes[0].submit(make_spec(plugin, **fields), tenant=tenant)[0] for _ in range(count)]

    def work(self, seconds: int = 15, *, after: float = 0) -> Counter[str]:
        """Skip `after` seconds, and then end all jobs for a while. Returns how many each host has had."""
        if after:
            advance_all(self.nodes, after, pace=after)
        jobs = Counter[str]()
        for _ in range(seconds):
            advance_all(self.nodes, 1, pace=1)
            for node in self.nodes:
                for job in list(node.jobs.values()):
                    jobs[node.name] += 1
                    if failure := self.fail(node.name, job):
                        node.end_job(job, **{"state": "failed", **failure})
                    elif job.key.kind == "plan":
                        node.end_plan(job, "0", "1")
                    else:
                        node.end_job(job, written=1)
        return jobs

    def show(self, task: str) -> Task:
        return self.nodes[0].get_reader(task).describe_task()

    def collect_outcomes(self, tasks: list[str]) -> set[str]:
        return {run.state for task in tasks for run in self.nodes[0].get_reader(task).list_runs()}

    def collect_avoided(self, tasks: list[str]) -> set[str]:
        return {avoided.host for task in tasks for avoided in self.show(task).avoided_hosts}


@pytest.fixture
def mesh() -> Mesh:
    return Mesh()


@pytest.mark.parametrize("failure", [NO_CONNECTION, NO_LIBRARY], ids=["retryable", "permanent"])
@pytest.mark.parametrize("kind", ["solo", "plan", "shard", "publish", "steps"])
def test_each_kind_of_job_finds_the_only_good_host(mesh: Mesh, kind: str, failure: dict[str, Any]) -> None:
    mesh.break_hosts("bc", failure, kind)
    plugin = "solo" if kind == "solo" else "many"
    tasks = mesh.submit(plugin, count=6, retry={"attempts": 3}, steps=[{"sql": "select 1"}])
    mesh.work(20)
    assert mesh.collect_outcomes(tasks) == {"succeeded"}
    avoided = [entry for task in tasks for entry in mesh.show(task).avoided_hosts]
    assert avoided
    assert all(entry.host in "bc" and "a" in entry.succeeded_on for entry in avoided)


def test_bulk_tasks_move_for_their_tenant_alone_and_return(mesh: Mesh) -> None:
    def submit(tenant: str = "t") -> list[str]:
        return [task for _ in range(12) for task in mesh.nodes[0].submit(*[make_spec()] * 4, tenant=tenant)]

    for node in mesh.nodes:
        node.core.executor.concurrency = 16  # room for bundles
    mesh.break_hosts("b", NO_LIBRARY)
    tasks = submit()
    assert mesh.work()["b"]
    assert mesh.nodes[1].bundles
    tasks += submit()
    assert not mesh.work()["b"]
    assert mesh.collect_outcomes(tasks) == {"succeeded"}

    mesh.break_hosts("")
    submit("other")
    assert mesh.work()["b"]
    mesh.work(after=120)
    submit()
    assert mesh.work()["b"]


@pytest.mark.parametrize(
    ("failure", "attempts"),
    [(NO_CONNECTION, [1, 2, 2]), (NO_LIBRARY, [1, 1, 1]), ({"error": "password", "retryable": False}, [1]), ({}, [5])],
)
def test_a_run_that_fails_everywhere_keeps_its_policy(mesh: Mesh, failure: dict[str, Any], attempts: list[int]) -> None:
    mesh.break_hosts("abc", {"error": "busy", **failure})
    (task,) = mesh.submit(retry={"attempts": 5, "strategy": "fixed"})
    jobs = mesh.work()
    assert sorted(jobs.values()) == attempts
    shown = mesh.show(task)
    assert shown.state == "failed"
    assert shown.last_fault is not None
    assert shown.last_fault.host in jobs
    assert not any(entry.succeeded_on for entry in shown.avoided_hosts)


def test_a_missing_library_does_not_end_the_retries_of_another_host(mesh: Mesh) -> None:
    mesh.fail = lambda host, job: NO_LIBRARY if host != "c" else NO_CONNECTION if job.attempt < 6 else None
    tasks = mesh.submit(retry={"strategy": "fixed"})
    assert mesh.work() == {"a": 1, "b": 1, "c": 4}
    assert mesh.collect_outcomes(tasks) == {"succeeded"}


def test_a_placement_binds(mesh: Mesh) -> None:
    mesh.break_hosts("ab", NO_LIBRARY)
    tasks = mesh.submit(placement={"nodes": ["a", "b"]})
    assert mesh.work() == {"a": 1, "b": 1}
    assert mesh.collect_outcomes(tasks) == {"failed"}


def test_nightly_runs_avoid_a_host_until_it_is_repaired(mesh: Mesh) -> None:
    mesh.break_hosts("b")
    tasks = mesh.submit("many", count=30, **NIGHTLY)
    mesh.work(2)
    assert mesh.work(after=DAY)["b"]
    assert not all(mesh.show(task).avoided_hosts for task in tasks), "some tasks must never have been there"
    for _ in range(2):
        assert mesh.work(after=DAY).keys() == {"a", "c"}

    mesh.break_hosts("")
    assert mesh.work(after=DAY)["b"] > 10
    mesh.work(after=DAY)  # no job waits for a busy host just to probe it, so a few tasks do that a night later
    assert mesh.collect_outcomes(tasks) == {"succeeded"}
    assert not mesh.collect_avoided(tasks)


def test_a_probe_uses_up_no_attempt(mesh: Mesh) -> None:
    (task,) = mesh.submit(retry={"attempts": 1}, **NIGHTLY)
    mesh.work(2)
    bad = str(mesh.show(task).steward)
    mesh.break_hosts(bad)
    nights = [(mesh.work(after=DAY)[bad], mesh.show(task).last_run) for _ in range(5)]
    assert nights == [(1, "failed"), (0, "succeeded"), (0, "succeeded"), (1, "succeeded"), (0, "succeeded")]


def test_the_next_steward_avoids_the_host_too(mesh: Mesh) -> None:
    mesh.break_hosts("bc")
    tasks = mesh.submit("many", count=12, **NIGHTLY)
    mesh.work(2)
    mesh.work(after=DAY)
    moved = [task for task in tasks if mesh.show(task).steward == "c" and "b" in mesh.collect_avoided([task])]
    assert moved

    mesh.nodes.pop()
    for node in mesh.nodes:
        node.set_members(make_member("a"), make_member("b"), make_member("c", state=MemberState.DEAD))
        node.core.executor.failing_endpoints.clear()  # as after a restart
        node.started.clear()
    mesh.work()
    mesh.work(after=DAY)
    assert [node.name for node in mesh.nodes if any(job.key.task in moved for job in node.started)] == ["a"]
    watched = {str(task.id) for node in mesh.nodes for task in node.core.steward.balancer.avoidance.recent.values()}
    assert watched.issuperset(moved)


def test_a_stored_fault_of_another_host_blames_nobody(mesh: Mesh) -> None:
    mesh.break_hosts("abc", {"state": "progress", "error": "no connection", "fault": replace(LOCAL, host="d")})
    tasks = mesh.submit()
    assert mesh.work()
    assert not mesh.collect_avoided(tasks)


def test_an_outage_of_the_server_leaves_no_host_avoided(mesh: Mesh) -> None:
    mesh.break_hosts("abc")
    tasks = mesh.submit(retry={"strategy": "fixed"})
    assert len(mesh.work(5)) == 3
    mesh.break_hosts("")
    mesh.work()
    assert not mesh.collect_avoided(tasks)
    assert not any(node.core.steward.balancer.avoidance.has_failing_endpoints for node in mesh.nodes)


def test_a_follower_moves(mesh: Mesh) -> None:
    (task,) = mesh.submit(mode="incremental", source={"plugin": "solo", "idle_timeout": "never"})
    streaming = {"state": "progress", "position": 1, "written": 1}
    mesh.fail = lambda _host, _job: streaming
    (first,) = mesh.work()
    mesh.fail = lambda host, _job: NO_CONNECTION if host == first else streaming
    assert mesh.work()[first] == 1
    (avoided,) = mesh.show(task).avoided_hosts
    assert (avoided.host, avoided.succeeded_on) == (first, list(mesh.work()))


def test_a_remote_sink_moves_without_its_job(mesh: Mesh) -> None:
    failure = NO_LIBRARY | {"fault": replace(LOCAL, side="sink")}
    mesh.fail = lambda _host, job: failure if job.sink_nodes == (NodeId("b"),) else None
    source = {"plugin": "solo", "placement": {"nodes": ["a"]}}
    tasks = mesh.submit(count=8, source=source, sink=[{"plugin": "s", "placement": {"nodes": ["b", "c"]}}])
    assert mesh.work().keys() == {"a"}
    assert mesh.collect_outcomes(tasks) == {"succeeded"}
    assert mesh.collect_avoided(tasks) == {"b"}


def test_a_stream_is_planned_on_each_host_and_then_fails_alone(mesh: Mesh) -> None:
    streams = StreamPlan("good"), StreamPlan("bad", status="failed", error="no library", fault=LOCAL)
    plans = ShardPlan(key="good/0"), ShardPlan(key="good/(publish)")
    mesh.break_hosts("abc", {"state": "planned", "plans": plans, "stream_plans": streams}, "plan")
    tasks = mesh.submit("many")
    mesh.work()
    assert [sum(job.key.kind == "plan" for job in node.started) for node in mesh.nodes] == [1, 1, 1]
    assert mesh.collect_outcomes(tasks) == {"partial"}
