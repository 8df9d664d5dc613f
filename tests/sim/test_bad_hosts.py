"""Some tasks fail on some hosts, which are repaired later. All the usual faults and invariants apply as well.

So each run must succeed (I2), and no row may be lost (I5) or stored twice (I6).
"""

import functools
import random
from collections import Counter
from typing import Any

import pytest

from collect_node._plugin.faults import Fault
from node.core.protocol.jobs import Job
from node.core.scheduling.endpoints import MAX_BACKOFF
from tests.sim import checkers, faults
from tests.sim.model import decode_spec
from tests.sim.world import World
from tests.support.repetitions import list_seeds

BREAKS_AT = 6.0
"""The second at which the hosts go bad. Jobs are running by then, and fail between two commits."""


class BadHostWorld(World):
    """On each of two hosts, one source and one sink fail. They are repaired only after all tasks have ended."""

    def __post_init__(self) -> None:
        super().__post_init__()
        rng = random.Random(f"{self.seed}:hosts")
        self.is_repaired = False
        self.work_after_repair = Counter[str]()
        self.broken: dict[str, dict[str, str]] = {}
        for node, source in zip(rng.sample(self.members, 2), ("solo", "model"), strict=True):
            self.broken[node.name] = {"source": source, "sink": rng.choice(("model", "plain"))}
            node.find_host_failure = functools.partial(self._find_failure, node.name)

    def _find_failure(self, host: str, job: Job) -> dict[str, Any] | None:
        spec = decode_spec(job.spec)
        if "retry" in spec or self.clock.now < BREAKS_AT:  # such a task has too few attempts for two bad hosts
            return None
        used = {"sink": spec["sink"][0]["plugin"]}
        if job.key.kind != "publish":
            used["source"] = spec["source"]["plugin"]
        side = next((side for side, plugin in used.items() if self.broken[host][side] == plugin), None)
        if side is None:
            return None
        if self.is_repaired:
            self.work_after_repair[host] += 1
            return None

        self.hits["failure on a bad host"] += 1
        # A bad host that a fault has cut off has no alternative, and would rightly fail a run for a missing library.
        retryable = bool(self.enabled)
        return {"error": "bad host", "retryable": retryable, "fault": Fault(side=side, may_be_local=True)}

    def repair_hosts(self) -> None:
        """Repair them, and submit tasks until each one has had work of the kind that it used to fail."""
        self.is_repaired = True
        deadline = self.clock.now + MAX_BACKOFF
        hosts = self.broken.keys() - set(self.gone)
        while idle := hosts - self.work_after_repair.keys():
            assert self.clock.now < deadline, f"{idle} get no work after their repair"
            for _ in range(4):
                self.workload.submit_tasks(records=5)
            self.clock.run_for(20.0)
        self.wait_until(60.0, checkers.tasks_end)
        checkers.nothing_lost(self)


@pytest.mark.parametrize("seed", list_seeds(suite=2, campaign=12))
@pytest.mark.parametrize("other_faults", [(), faults.NAMES], ids=["alone", "with-faults"])
def test_runs_succeed_despite_bad_hosts(seed: int, other_faults: tuple[str, ...]) -> None:
    world = BadHostWorld(seed, seconds=30.0, faults=other_faults, counted=False)
    world.run()
    assert world.hits["failure on a bad host"]
    world.repair_hosts()
