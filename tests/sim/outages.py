"""Three backlogs of small tasks meet an outage each: of their source, of their login, and of their sink.

All the usual faults, commands and invariants apply as well. So no task may be stranded (I2, I18), and no row may be
lost (I5) or stored twice (I6).
"""

import random
from collections import Counter
from typing import Any, NamedTuple

from collect_node._plugin.faults import Fault
from node.core.protocol.jobs import Job
from node.core.scheduling.circuit_breaker import MAX_BACKOFF, PROBE_TIMEOUT
from tests.sim.model import RECORDS_PER_COMMIT, decode_spec, make_spec
from tests.sim.workload import SubmittedTask
from tests.sim.world import World

ONE_IN = 5
"""`make sim` adds this scenario to every fifth seed."""
SECONDS = 30.0
MAX_OUTAGE_SECONDS = 40.0
"""Shorter than the retries of one task, after which a restarted steward would rightly give up."""
RETRY = {"retry": {"attempts": 60, "delay": 2, "strategy": "fixed"}}
"""Each new steward spends an attempt of the first tasks to find the outage again, and here stewards change often."""
SUBMITS_PER_BACKLOG = 2
TASKS_PER_SUBMIT = 60
REOPEN_SECONDS = MAX_BACKOFF + PROBE_TIMEOUT
"""The longest pause, and the time for one probe that a fault has lost."""


class Server(NamedTuple):
    """`fault` and `retryable`: how jobs fail while it is down."""

    url: str
    fault: Fault
    retryable: bool = True


SERVERS = (
    Server("http://shop", Fault(code="http-503", side="source")),
    Server("http://bank", Fault(code="http-401", side="source"), retryable=False),
    Server("sql://warehouse", Fault(code="unreachable", side="sink", may_be_local=True)),
)


class OutageWorld(World):
    def __post_init__(self) -> None:
        super().__post_init__()
        self._outage_rng = random.Random(f"{self.seed}:outages")
        self._next_servers = self._outage_rng.sample(SERVERS, len(SERVERS))
        self._back_at: dict[Server, float] = {}
        self._backlog: dict[str, SubmittedTask] = {}
        for node in self.members:
            node.find_host_failure = self._find_failure

    def _run_step(self) -> None:
        rng = self._outage_rng
        if self._next_servers and rng.random() < 0.3:
            self._begin_outage(self._next_servers.pop())
        if self._backlog and rng.random() < 0.1:
            submission = rng.choice(list(self._backlog.values())).submission
            tasks = [task for task in self._backlog.values() if task.submission == submission]
            self.workload.send_bulk_command(tasks)
        super()._run_step()

    def _begin_outage(self, server: Server) -> None:
        """Submit a backlog, and let its server fail while the first tasks run."""
        for _ in range(SUBMITS_PER_BACKLOG):
            tasks = self.workload.submit_backlog(self._draw_specs(server))
            self._backlog.update({task.id: task for task in tasks})
        self.clock.run_for(self._outage_rng.uniform(0.0, 0.8))
        self._back_at[server] = self.clock.now + self._outage_rng.uniform(5.0, MAX_OUTAGE_SECONDS)

    def _draw_specs(self, server: Server) -> list[bytes]:
        """Half of the submits also have tasks of a healthy server, so their groups must be split."""
        rng = self._outage_rng
        other_url = rng.choice((server.url, "http://healthy"))
        urls = rng.choices((server.url, other_url), weights=(3, 1), k=TASKS_PER_SUBMIT)
        return [
            make_spec(rng.randint(1, RECORDS_PER_COMMIT), sharded=False, urls={server.fault.side: url}, more=RETRY)
            for url in urls
        ]

    def _find_failure(self, job: Job) -> dict[str, Any] | None:
        spec = decode_spec(job.spec)
        urls = (spec["source"].get("url"), spec["sink"][0].get("url"))
        for server, back_at in self._back_at.items():
            if server.url in urls and self.clock.now < back_at:
                # A refused login is final if its steward has too few other tasks to see an outage.
                self._backlog[job.key.task].may_fail = not server.retryable
                fault = server.fault
                return {"error": "outage", "code": fault.code, "fault": fault, "retryable": server.retryable}
        return None

    def settle(self) -> None:
        self.clock.run_until(max([self.clock.now, *self._back_at.values()]))
        self.wait_until(REOPEN_SECONDS, check_keys_are_open)
        super().settle()
        check_keys_are_open(self)


def check_keys_are_open(world: World) -> None:
    """I28: no key stays closed after its server is back, and no task stays in the queue of an outage."""
    for node in world.members:
        causes = [outage.cause for outage in node.core.steward.outages.closed.values()]
        assert not causes, f"I28: {node.name} still holds that {causes}"
        assert not node.core.scheduler.backlog.rate_queues.has_items, f"I28: tasks of {node.name} wait for an open key"


def simulate_outages(seed: int) -> Counter[str]:
    """Run the scenario and check I28. Returns how often each rare path was met."""
    world = OutageWorld(seed, seconds=SECONDS)
    world.run()
    return world.hits
