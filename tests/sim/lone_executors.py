"""The only node that may run some long tasks is frozen until the others declare it dead, and then returns.

Their stewards take the leases back, but have no other node for the jobs, which go on running. When the node returns,
they must lease these jobs to it again. Random faults seldom get there, because another node usually takes such a job.
"""

from collections import Counter

from tests.sim import checkers
from tests.sim.model import make_spec
from tests.sim.world import World

ONE_IN = 10
SEED_REMAINDER = 6
"""`make sim` adds this scenario to every tenth seed."""
TASKS = 4
RECORDS = 1000
"""So many that a job is still running when its node freezes, and for a while after that."""
FROZEN_SECONDS = 8.0


class LoneExecutorWorld(World):
    def _start_nodes(self) -> None:
        super()._start_nodes()
        executor = self.rng.choice(self.members)
        placement = {"placement": {"nodes": [executor.name]}}
        for number in range(TASKS):
            self.workload.submit_backlog([make_spec(RECORDS, sharded=False, name=f"long-{number}", more=placement)])
        self.clock.run_for(3.0)

        executor.freeze()
        self.clock.run_for(FROZEN_SECONDS)
        executor.thaw()
        self.wait_until(300.0, checkers.tasks_end)


def simulate_lone_executor(seed: int) -> Counter[str]:
    """Run the scenario under the usual invariants. Returns how often each rare path was met."""
    world = LoneExecutorWorld(seed, seconds=0.0, faults=())
    world.run()
    return world.hits
