"""`make bench ONLY=scheduling`: what past runs gain for placement and start times. Real cores in simulated time.

For the plain rule, the part that learns is switched off.

Placement: the mean duration of a run on three nodes, of which none, one or two are four times slower. Choosing a node
by its speed is compared with choosing it by hash.

Start times: forty tasks have one schedule and one deadline. A wide `spread` lowers the most runs at once, but makes
runs late unless their predicted duration is taken into account.
"""

import contextlib
import random
import statistics
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import msgspec

from collect_node.plugin import ShardPlan
from collect_node.schema.spec import Expectations
from node.core.protocol.jobs import Job, JobKey
from node.spec.effective import decode_spec
from node.spec.schedule import compute_start_delay
from tests.node.core.harness import CoreHarness, advance_all, make_member, make_spec

PERIOD, DEADLINE = 600, 300
SLOWNESS = {
    "all nodes alike": (1, 1, 1),
    "one node 4 x slower": (4, 1, 1),
    "two nodes 4 x slower": (4, 4, 1),
}


class Outcome(NamedTuple):
    """`ends`: for each run, the seconds from its instant to its end. `peak`: the most shards at once."""

    ends: list[float]
    peak: int


def simulate_runs(
    specs: list[bytes], seconds: int, takes: Callable[[int, int, float], float], *, nodes: int
) -> Outcome:
    """`takes(task, node, share of the time that has passed)`: about how many seconds a shard takes."""
    harnesses, chance = [CoreHarness(name, now=399.0, concurrency=64) for name in "abc"[:nodes]], random.Random(1)
    for harness in harnesses:
        harness.set_members(*(make_member(each.name) for each in harnesses))
    advance_all(harnesses, 310, pace=1)
    tasks = [harnesses[0].submit(raw, name=decode_spec(raw).name)[0] for raw in specs]
    running: dict[JobKey, tuple[int, float]] = {}
    peak = 0
    for now in range(seconds):
        advance_all(harnesses, 1, pace=1)
        for node, harness in enumerate(harnesses):
            for key, job in list(harness.jobs.items()):
                if key not in running:
                    took = takes(tasks.index(key.task), node, now / seconds) * chance.lognormvariate(0, 0.15)
                    running[key] = now, 0 if key.kind in ("plan", "publish") else took
                if now >= sum(running[key]):
                    finish_job(harness, job, running.pop(key)[1])
        peak = max(peak, len(running))
    facts = (
        harnesses[0].get_run_fact(task, run)
        for task in tasks
        for run in harnesses[0].locate_task(task)[0].tasks[0].runs
    )
    return Outcome([(f.finished_ms - f.scheduled_ms) / 1000 for f in facts if f and f.finished_ms], peak)


def finish_job(harness: CoreHarness, job: Job, seconds: float) -> None:
    if job.key.kind == "plan":
        harness.end_job(job, "planned", plans=tuple(ShardPlan(key=key, affinity="host") for key in "0123"))
    else:
        harness.end_job(job, written=1000, seconds=seconds)


def measure_placement(plugin: str, slowness: tuple[int, ...]) -> float:
    """The mean seconds of a run. Each task has other slow nodes, and they change after 40 and 80 runs."""
    specs = [make_spec(plugin, name=f"t{number}", schedule="every 30s") for number in range(3)]
    outcome = simulate_runs(
        specs, 120 * 30, lambda task, node, at: 4 * slowness[(task + node + int(3 * at)) % 3], nodes=3
    )
    return statistics.mean(outcome.ends)


def measure_start_times(name: str, spread: int) -> None:
    """40 tasks have one schedule and one deadline. They take 5 to 100 s, and twice as long 30 runs later."""
    fields = {"schedule": f"every {PERIOD}s", "spread": spread, "expect": {"deadline": DEADLINE}}
    specs = [make_spec("solo", name=f"t{number}", **fields) for number in range(40)]
    ends, peak = simulate_runs(specs, 30 * PERIOD, lambda task, _, at: 5 * 20 ** (task / 39) * (1 + at), nodes=1)
    print(f"{name:<32} {peak} at once, {sum(at > DEADLINE for at in ends)} of {len(ends)} runs late", flush=True)


def disable_predictions() -> contextlib.AbstractContextManager[object]:
    return mock.patch(
        "node.core.scheduling.task.compute_start_delay",
        lambda task, *_: compute_start_delay(msgspec.structs.replace(task, expect=Expectations()), None),
    )


def main() -> None:
    with disable_predictions():
        for spread in (0, DEADLINE // 4, DEADLINE // 2, DEADLINE):
            measure_start_times(f"spread {spread} s by name alone", spread)
    measure_start_times(f"spread {DEADLINE} s by predictions", DEADLINE)
    for plugin, shards in (("solo", 1), ("many", 4)):
        for name, slowness in SLOWNESS.items():
            with mock.patch("node.core.scheduling.timing.NodeSpeeds.record_shard"):
                plain = measure_placement(plugin, slowness)
            learned = measure_placement(plugin, slowness)
            print(
                f"{shards} shards, {name:<22} {plain:.1f} s a run by hash, {learned:.1f} s by speed",
                flush=True,
            )


if __name__ == "__main__":
    main()
