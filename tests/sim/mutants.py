"""A catalogue of planted bugs: each is a named, plausible mistake in the production code.

`make sim-mutants` (`mutation`) plants them one at a time. A mutant does not say which check should find it.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.sim import mutants_execution, mutants_gossip, mutants_state
from tests.sim.patching import Patch


class Mutant(NamedTuple):
    """`change()` returns the patches that plant the bug."""

    name: str
    description: str
    change: Callable[[], list[Patch]]


CATALOGUE = {
    name: Mutant(name, (change.__doc__ or "").strip(), change)
    for area in (mutants_state, mutants_execution, mutants_gossip)
    for name, change in area.MUTANTS.items()
}
