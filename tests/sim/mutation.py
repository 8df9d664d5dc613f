"""`make sim-mutants`: plant each bug of the catalogue and run seeds until a checker finds it; exit 1 if too few are."""

import argparse
import itertools
import re
import sys
from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from typing import NamedTuple

from tests.sim.mutants import CATALOGUE, KNOWN_SEEDS
from tests.sim.patching import apply_patches
from tests.sim.run import get_forkserver, simulate_world, tune_process

ROUNDS = (4, 20, 120, 620)
"""All mutants get the seeds up to each of these before any gets more."""
MIN_DETECTED_SHARE = 28 / 30
"""The share of the mutants that must be found."""


class Detection(NamedTuple):
    """`seed`: of the world that failed; `checker`: the invariant's name, or the error."""

    mutant: str
    seed: int
    checker: str
    text: str


_smallest_seeds: MutableMapping[str, int] = {}
"""mutant -> smallest seed that found it, over all processes."""


def hunt_mutant(mutant: str, seeds: Iterable[int], *, seconds: float = 60.0) -> Detection | None:
    """The first of these seeds that finds the mutant."""
    with apply_patches(*CATALOGUE[mutant].change()):
        for seed in seeds:
            if _smallest_seeds.get(mutant, seed) < seed:
                return None
            failure = simulate_world(seed, seconds=seconds).failure
            if failure is not None:
                _smallest_seeds[mutant] = seed
                return Detection(mutant, seed, parse_checker_name(failure), failure)
    return None


def parse_checker_name(failure: str) -> str:
    """The name of the invariant in the failure's text; of another error, its type."""
    named = re.match(r"AssertionError: (I\d+)", failure)
    return named[1] if named else failure.partition(":")[0]


def _init_worker(smallest_seeds: MutableMapping[str, int]) -> None:
    global _smallest_seeds  # noqa: PLW0603 -- what the processes of a pool share is given to each when it starts
    _smallest_seeds = smallest_seeds
    tune_process()


def _hunt_chunk(work: tuple[str, range]) -> Detection | None:
    return hunt_mutant(*work)


def _plan_rounds(names: Sequence[str], cap: int) -> Iterator[list[tuple[str, range]]]:
    """The known seeds come first. A change of the code may spoil them, so all seeds up to `cap` follow."""
    yield [(name, range(seed, seed + 1)) for name, seed in KNOWN_SEEDS.items() if name in names]
    for done, last in itertools.pairwise((0, *(end for end in ROUNDS if end < cap), cap)):
        yield [(name, range(s, min(s + 4, last + 1))) for s in range(done + 1, last + 1, 4) for name in names]


def hunt_all(names: Sequence[str], *, cap: int, processes: int) -> dict[str, Detection]:
    """Mutants by name with the find of the known seed, or else of the smallest seed."""
    finds: dict[str, Detection] = {}
    context = get_forkserver()
    with (
        context.Manager() as manager,
        context.Pool(processes, _init_worker, (manager.dict(),), maxtasksperchild=2) as pool,
    ):
        for chunks in _plan_rounds(names, cap):
            left = [(name, seeds) for name, seeds in chunks if name not in finds]
            for find in pool.imap_unordered(_hunt_chunk, left):
                if find is not None and (find.mutant not in finds or find.seed < finds[find.mutant].seed):
                    finds[find.mutant] = find
                    print(f"  {find.mutant}: seed {find.seed}: {find.text[:150]}", flush=True)
    return finds


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutation", description=__doc__)
    parser.add_argument("--cap", type=int, default=2000, help="seeds for each mutant at most")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("names", nargs="*", help="mutants; all when none is named")
    flags = parser.parse_args(argv)
    names = flags.names or sorted(CATALOGUE)
    finds = hunt_all(names, cap=flags.cap, processes=flags.processes)
    print(f"\n{'mutant':<42}{'found by':<16}{'seed':>6}  what was planted")
    for name in names:
        find = finds.get(name)
        checker, seeds = (find.checker, str(find.seed)) if find else ("nobody", f">{flags.cap}")
        print(f"{name:<42}{checker:<16}{seeds:>6}  {CATALOGUE[name].description}")
    print(f"{len(finds)} of {len(names)} found")
    return 0 if len(finds) >= MIN_DETECTED_SHARE * len(names) else 1


if __name__ == "__main__":
    sys.exit(main())
