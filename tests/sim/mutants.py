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

KNOWN_SEEDS = {
    "accusations-are-borne": 1,
    "acknowledge-before-fsync": 1,
    "acknowledge-before-replicate": 1,
    "adopted-once-for-ever": 5,
    "any-token-is-taken": 22,
    "attempts-are-not-counted": 1,
    "bad-ids-are-an-outage": 3,
    "boot-from-the-counter-alone": 1,
    "bulk-leases-vanish-with-their-node": 6,
    "cancel-lets-run": 10,
    "changes-stay-confirmed": 1,
    "checkpoints-are-forgotten": 1,
    "client-id-is-reused": 1,
    "commit-under-a-token-of-its-own": 1,
    "commit-without-comparing": 1,
    "contacts-are-forgotten": 45,
    "cursor-at-the-end-of-the-plan": 1,
    "cursor-moves-in-the-run": 1,
    "delete-is-forgotten-on-resume": 2,
    "digests-are-ignored": 5,
    "each-region-keeps-its-name": 14,
    "each-side-of-a-cut-keeps-its-own-plan": 7,
    "early-facts-are-dropped": 1,
    "epoch-is-not-raised": 1,
    "equal-incarnation-wins": 1,
    "errors-tell-secrets": 1,
    "failed-probes-are-not-repeated": 5,
    "final-reports-are-said-once": 3,
    "finished-tasks-are-adopted": 1,
    "first-of-a-range-is-not-resent": 1,
    "gaps-are-skipped": 1,
    "handover-keeps-the-epoch": 1,
    "hash-of-authors-alone": 5,
    "jobs-leave-a-bundle-without-a-lease": 3,
    "jobs-of-a-bundle-start-twice": 19,
    "jobs-of-nobody": 1,
    "keys-of-all-tenants": 1,
    "last-claim-heard-counts": 1,
    "last-failure-is-not-postponed": 13,
    "leases-before-the-plan-is-durable": 1,
    "leases-outlive-their-node": 6,
    "leases-under-a-replaced-claim": 3,
    "lists-of-all-tenants": 1,
    "lost-leases-stay-lost": 9,
    "masks-lose-with-their-edit": 14,
    "merged-specs-are-not-checked": 6,
    "names-are-not-compared": 14,
    "new-life-is-not-news": 8,
    "newer-kinds-go-to-everybody": 1,
    "no-takeover-delay": 1,
    "nothing-is-resent": 24,
    "old-claims-count": 1,
    "one-success-counts-for-its-bundle": 9,
    "others-raise-incarnations": 1,
    "outcomes-of-a-last-portion-are-dropped": 1,
    "pause-lets-run": 1,
    "position-without-the-data": 1,
    "pushes-reach-everybody": 1,
    "relayed-is-not-logged": 1,
    "resume-undoes-cancel": 12,
    "resumed-runs-take-the-edit": 2,
    "runs-before-the-task-is-saved": 3,
    "runs-without-a-fact-have-not-begun": 2,
    "slots-never-go-home": 1,
    "stored-before-fsync": 1,
    "strays-stay": 4,
    "summary-forgets-the-one-before": 3,
    "suspects-lose-their-slots": 1,
    "suspicions-never-end": 6,
    "terminal-is-not-final": 4,
    "the-last-edit-wins-everything": 2,
    "time-out-claims-two": 1,
    "torn-write-is-damage": 1,
    "wishes-are-not-numbered": 1,
    "wishes-by-wall-clock": 2,
    "wishes-in-order-of-arrival": 1,
}
"""A seed that detects each mutant. It is tried first, so enter the new one if a change of the code spoils it."""
