"""Batches read from an API that is up, but answers 500 or 401 for long runs of ids.

One batch runs through the usual faults, under all the usual invariants. Two more run in the calm mesh afterwards, and
the API goes down in the middle of the bad ids of the second.

I29: such a batch ends within the time of its retries, and only its bad ids fail.
"""

import random
from collections import Counter
from typing import Any

from collect_node._plugin.faults import Fault
from node.core.protocol.jobs import Job
from node.core.scheduling.circuit_breaker import MAX_BACKOFF, CheckVerdict
from node.core.scheduling.health_checks import HealthCheck
from tests.sim.checkers import get_run_state
from tests.sim.model import decode_spec, make_spec
from tests.sim.node import SimNode
from tests.sim.workload import SubmittedTask
from tests.sim.world import World

ONE_IN = 5
SEED_REMAINDER = 3
"""`make sim` adds this scenario to every fifth seed."""
SECONDS = 10.0
URL = "http://catalogue"
ATTEMPTS = 3
RETRY_DELAY = 2.0
RETRY = {"retry": {"attempts": ATTEMPTS, "delay": RETRY_DELAY, "strategy": "fixed"}}
SUBMITS_PER_BATCH = 3
TASKS_PER_SUBMIT = 60
MAX_BATCH_SECONDS = (ATTEMPTS - 1) * RETRY_DELAY + 12.0
"""The delays between the attempts of one task, and the time to run all tasks and the last health check."""
OUTAGE_SECONDS = 20.0


class CheckingNode(SimNode):
    """A node whose health checks reach the API. They always have a request to repeat, as after an earlier batch."""

    world: "BadIdWorld"

    def start(self) -> None:
        super().start()
        self.core.steward.outages.checks.send = self._send_check

    def _send_check(self, check: HealthCheck) -> None:
        self.core.steward.outages.history.learn_success(check.key, self.wall)  # as the search for that request does
        verdict = CheckVerdict.DOWN if self.world.is_api_down else CheckVerdict.UP
        self.hits[f"health check found a server {verdict}"] += 1
        self._call_later(self.rng.uniform(0.02, 0.5), lambda: self.core.steward.outages.record_verdict(check, verdict))


class BadIdWorld(World):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.is_api_down = False
        self._id_rng = random.Random(f"{self.seed}:bad-ids")
        self._status = self._id_rng.choice((500, 401))
        self._bad_tasks: set[str] = set()
        self._bad_answers = 0
        for node in self.members:
            assert isinstance(node, CheckingNode)
            node.world = self
            node.find_host_failure = self._find_failure

    def _start_nodes(self) -> None:
        super()._start_nodes()
        self._submit_batch()

    def _submit_batch(self) -> list[SubmittedTask]:
        """Submit tasks with one run of bad ids in each submit. The last submit has only bad ones."""
        tasks = []
        for number in range(1, SUBMITS_PER_BATCH + 1):
            specs = [make_spec(1, sharded=False, urls={"source": URL}, more=RETRY)] * TASKS_PER_SUBMIT
            submitted = self.workload.submit_backlog(specs)
            start = self._id_rng.randrange(TASKS_PER_SUBMIT // 2)
            bad = submitted if number == SUBMITS_PER_BATCH else submitted[start : start + TASKS_PER_SUBMIT // 2]
            for task in bad:
                task.may_fail = True
                self._bad_tasks.add(task.id)
            tasks += submitted
        return tasks

    def _find_failure(self, job: Job) -> dict[str, Any] | None:
        if decode_spec(job.spec)["source"].get("url") != URL:
            return None
        if job.key.task in self._bad_tasks:
            self._bad_answers += 1
        elif not self.is_api_down:
            return None
        fault = Fault(code=f"http-{self._status}", side="source")
        return {"error": "refused", "code": fault.code, "fault": fault, "retryable": self._status == 500}

    def settle(self) -> None:
        super().settle()
        batch = self._submit_batch()
        self.wait_until(MAX_BATCH_SECONDS, lambda _: self._check_only_bad_ids_failed(batch))

        batch = self._submit_batch()
        outage_begins = self._bad_answers + self._id_rng.randint(10, TASKS_PER_SUBMIT)
        while self._bad_answers < outage_begins:
            self.clock.run_for(0.02)
        self.is_api_down = True
        self.clock.run_for(OUTAGE_SECONDS)
        self.is_api_down = False
        # The first probes may all be bad ids, so only the check after the third one shows that the API is back.
        self.wait_until(3 * MAX_BACKOFF + MAX_BATCH_SECONDS, lambda _: self._check_only_bad_ids_failed(batch))

    def _check_only_bad_ids_failed(self, batch: list[SubmittedTask]) -> None:
        for task in batch:
            holder = next(node for node in self.members if node.core.is_slot_holder(task.slot))
            entry = holder.find_entry(task.slot, task.submission)
            state = "unknown" if entry is None else get_run_state(entry, task.index)
            expected = "failed" if task.id in self._bad_tasks else "succeeded"
            assert state == expected, f"I29: {task.id} is {state}, and not {expected}"


def simulate_bad_ids(seed: int) -> Counter[str]:
    """Run the scenario and check I29. Returns how often each rare path was met."""
    world = BadIdWorld(seed, seconds=SECONDS, node_class=CheckingNode)
    world.run()
    return world.hits
