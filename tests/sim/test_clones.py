"""Simulated hosts change their addresses and are cloned."""

import pytest

from tests.sim.clones import simulate_clones
from tests.support.repetitions import list_seeds

pytestmark = [pytest.mark.costly, pytest.mark.core]


@pytest.mark.parametrize("seed", list_seeds(suite=1, campaign=10))
def test_the_originals_stay_members(seed: int) -> None:
    assert simulate_clones(seed)["new address followed"]
