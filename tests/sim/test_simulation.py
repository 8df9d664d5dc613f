"""Whole nodes under faults: the code that ships, on simulated time, network and disk."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from tests.sim.run import WORLDS, Result, cheap_processes, play, tune

SEEDS = int(os.environ.get("SIM_SEEDS", "30"))
FIRST = int(os.environ.get("SIM_SEED", "1"))
FAILED_ONCE = (89,)
"""89: another steward's outcomes arrive while a part of their batch is not durable yet."""
ROOT = Path(__file__).parents[2]


def _give_way() -> None:
    os.nice(10)
    tune()


class Beside:
    """Plays worlds in one process at a time, which gives way to the real nodes of other tests: time in a world does
    not depend on ours."""

    def __init__(self) -> None:
        self._played = 0
        self._process = self._fresh()

    def play(self, seed: int) -> Result:
        if self._played == WORLDS:
            self.end()
            self._played, self._process = 0, self._fresh()
        self._played += 1
        return self._process.submit(play, seed, counted=False).result()

    def end(self) -> None:
        self._process.shutdown()

    @staticmethod
    def _fresh() -> ProcessPoolExecutor:
        return ProcessPoolExecutor(1, cheap_processes(), _give_way)


@pytest.fixture(scope="module")
def beside() -> Iterator[Beside]:
    worlds = Beside()
    yield worlds
    worlds.end()


@pytest.mark.parametrize("seed", sorted({*range(FIRST, FIRST + SEEDS), *FAILED_ONCE}))
def test_invariants_hold_under_faults(seed: int, beside: Beside) -> None:
    print(f"again: make sim SEED={seed} SEEDS=1 SECONDS=60")
    assert beside.play(seed).failure is None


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
