"""Workers share the memory of their node, tenant, task and target."""

from node.execution.workers.watchdog import BYTES_PER_WORKER, MemoryLimits, MemoryScope

TENANT, TASK = MemoryScope("tenant", "a"), MemoryScope("task", "a:b")


def test_only_the_largest_worker_under_a_limit_ends() -> None:
    memory, workers = MemoryLimits(), [((), 900), ((TENANT,), 70), ((TASK, TENANT), 50)]
    for limits, ended in (
        ({TENANT: 120, TASK: 50}, []),
        ({TENANT: 119, TASK: 50}, [1]),
        ({TENANT: 119, TASK: 49}, [2]),
        ({MemoryScope("node", "n"): 1000}, [0]),
    ):
        memory.limits = limits
        assert [index for index, _ in memory.find_workers_over_limit(workers)] == ended


def test_a_small_limit_gets_few_workers() -> None:
    memory = MemoryLimits()
    memory.limits = {TENANT: 3 * BYTES_PER_WORKER, TASK: 1}
    assert [memory.count_allowed_workers(scopes, 8) for scopes in ((), (TENANT,), (TASK, TENANT))] == [8, 3, 1]
