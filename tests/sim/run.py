"""`make sim`: many seeds of the simulated mesh, in several processes; exit 1 if an invariant broke, or if a fault or
a rare path was never met."""

import argparse
import functools
import multiprocessing
import sys
import traceback
from collections import Counter
from collections.abc import Sequence
from multiprocessing.context import ForkServerContext
from typing import NamedTuple

from node.base.tuning import freeze_loaded_objects, tune_interpreter
from tests.sim import bad_ids, clones, conflicts, coverage, lone_executors, outages, replacement
from tests.sim.regions import REGIONS
from tests.sim.world import World


class Result(NamedTuple):
    """`failure`: what broke, or None. `seconds`: simulated. `digest`: of the event log, if it was kept."""

    seed: int
    hits: Counter[str]
    failure: str | None
    seconds: float
    digest: str


def simulate_world(
    seed: int,
    *,
    nodes: int | None = None,
    regions: int = 1,
    seconds: float = 60.0,
    counted: bool = True,
    logged: bool = False,
) -> Result:
    if regions == 1:
        world = World(seed, nodes=nodes, seconds=seconds, counted=counted, logged=logged)
    else:
        world = World(
            seed, nodes=nodes or 6, regions=REGIONS[:regions], slots=8, seconds=seconds, counted=counted, logged=logged
        )
    failure = None
    try:
        world.run()
        if seed % clones.ONE_IN == clones.SEED_REMAINDER:
            world.hits += clones.simulate_clones(seed)
        if seed % conflicts.ONE_IN == conflicts.SEED_REMAINDER:
            world.hits += conflicts.simulate_conflicts(seed)
        if seed % replacement.ONE_IN == 0:
            world.hits += replacement.simulate_replacement(seed)
        if seed % outages.ONE_IN == 0:
            world.hits += outages.simulate_outages(seed)
        if seed % bad_ids.ONE_IN == bad_ids.SEED_REMAINDER:
            world.hits += bad_ids.simulate_bad_ids(seed)
        if seed % lone_executors.ONE_IN == lone_executors.SEED_REMAINDER:
            world.hits += lone_executors.simulate_lone_executor(seed)
    except Exception as error:  # noqa: BLE001 -- a crash of the code under test is a finding like any other
        where = traceback.extract_tb(error.__traceback__)[-1]
        failure = f"{type(error).__name__}: {error} ({where.name}, line {where.lineno})"
    return Result(seed, world.hits, failure, world.clock.now, world.network.hash_log() if logged else "")


WORLDS_PER_PROCESS = 10
"""Freeing a world's reference cycles takes 5 % of its time. A process that exits skips that."""


def get_forkserver() -> ForkServerContext:
    """Return a context whose processes are forked with the code loaded, and exit without freeing anything."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.sim.world"])
    return context


def tune_process() -> None:
    """Tune the interpreter as a node does."""
    tune_interpreter()
    freeze_loaded_objects()


def main(argv: Sequence[str] | None = None) -> int:
    flags = _parse_flags(argv)
    seeds = range(flags.seed, flags.seed + flags.seeds)
    simulate = functools.partial(
        simulate_world, nodes=flags.nodes or None, regions=flags.regions, seconds=flags.seconds, logged=flags.seeds == 1
    )
    hits, met, failed, simulated = Counter[str](), Counter[str](), 0, 0.0
    with get_forkserver().Pool(flags.processes, tune_process, maxtasksperchild=WORLDS_PER_PROCESS) as pool:
        for done, result in enumerate(pool.imap_unordered(simulate, seeds), 1):
            hits += result.hits
            met += Counter(dict.fromkeys(+result.hits, 1))
            simulated += result.seconds
            if result.failure is not None:
                failed += 1
                print(f"seed {result.seed} failed: {result.failure}")
                print(f"  again: {_format_repro_command(result.seed, flags)}", flush=True)
            elif flags.seeds == 1:
                print(f"seed {result.seed}: event log {result.digest}")
            if done % 50 == 0:
                print(f"{done} of {len(seeds)} seeds, {failed} failed", flush=True)
    _print_coverage(hits, met, len(seeds))
    never = coverage.find_missed_paths(hits) if len(seeds) >= coverage.MIN_SEEDS_FOR_COVERAGE else []
    if never:
        print(f"never met: {', '.join(never)}")
    print(f"{len(seeds) - failed} of {len(seeds)} seeds hold all invariants; {simulated / 3600:.1f} simulated hours")
    return 1 if failed or never else 0


def _format_repro_command(seed: int, flags: argparse.Namespace) -> str:
    nodes = f" NODES={flags.nodes}" if flags.nodes else ""
    regions = f" REGIONS={flags.regions}" if flags.regions > 1 else ""
    return f"make sim SEED={seed} SEEDS=1{nodes}{regions} SECONDS={flags.seconds:g}"


def _print_coverage(hits: Counter[str], met: Counter[str], seeds: int) -> None:
    print(f"{'fault or path':<52}{'times':>10}{'seeds':>8}")
    for name in sorted(hits):
        print(f"{name:<52}{hits[name]:>10,}{met[name] / seeds:>8.0%}")


def _parse_flags(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.run", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=300, help="how many")
    parser.add_argument("--nodes", type=int, default=0, help="0: 5 to 7, by the seed; 6 with several regions")
    parser.add_argument("--regions", type=int, default=1, choices=range(1, len(REGIONS) + 1), help="how many")
    parser.add_argument("--seconds", type=float, default=600.0, help="simulated seconds of faults")
    parser.add_argument("--processes", type=int, default=2)
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(main())
