"""Whole nodes under faults: the code that ships, on simulated time, network and disk."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from tests.sim.run import WORLDS_PER_PROCESS, Result, get_forkserver, simulate_world, tune_process
from tests.sim.world import BULK_COMMAND_SEEDS
from tests.support.repetitions import list_seeds

SEEDS = list_seeds(suite=6, campaign=30)
FAILED_ONCE = (89, 242)
"""89: another steward's outcomes arrive while a part of their submission is not durable yet.
242: an archived row brings back an old value of a run that was pruned."""
ROOT = Path(__file__).parents[2]


def _lower_priority() -> None:
    os.nice(10)
    tune_process()


class WorldRunner:
    """Runs simulations in a low-priority process, so that they do not slow the real nodes of other tests."""

    def __init__(self) -> None:
        self._played = 0
        self._process = self._start_process()

    def run_seed(self, seed: int) -> Result:
        if self._played == WORLDS_PER_PROCESS:
            self.close()
            self._played, self._process = 0, self._start_process()
        self._played += 1
        return self._process.submit(simulate_world, seed, counted=False).result()

    def close(self) -> None:
        self._process.shutdown()

    @staticmethod
    def _start_process() -> ProcessPoolExecutor:
        return ProcessPoolExecutor(1, get_forkserver(), _lower_priority)


@pytest.fixture(scope="module")
def beside() -> Iterator[WorldRunner]:
    worlds = WorldRunner()
    yield worlds
    worlds.close()


@pytest.mark.parametrize("seed", sorted({*SEEDS, *FAILED_ONCE, BULK_COMMAND_SEEDS[0]}))
@pytest.mark.campaign("[2-6]", "242")
@pytest.mark.core
def test_invariants_hold_under_faults(seed: int, beside: WorldRunner) -> None:
    print(f"again: make sim SEED={seed} SEEDS=1 SECONDS=60")
    assert beside.run_seed(seed).failure is None


def test_same_seed_same_log_whatever_the_hash_seed() -> None:
    """Nothing hangs on the order of a set: processes with other string hashes log the same events."""
    script = (
        "from tests.sim.world import World\n"
        "for seed in (7, 40):\n    w = World(seed, seconds=40.0, logged=True)\n    w.run()\n    print(w.digest())\n"
    )
    digests = {
        subprocess.run(
            [sys.executable, "-c", script], cwd=ROOT, check=True, capture_output=True, text=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
        ).stdout
        for hash_seed in ("1", "2")
    }  # fmt: skip
    assert len(digests) == 1
