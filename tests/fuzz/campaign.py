"""Send many hostile updates through the acceptance path, in child processes so that a crash can be counted.

Usage: `python -m tests.fuzz.campaign --updates 1000000 --seed 1`.
"""

import argparse
import multiprocessing
import os
import random
import resource
import sys
import time
from collections import Counter
from dataclasses import dataclass, field

from tests.fuzz.acceptance import LedgerTrial

UPDATES_PER_TRIAL = 40
LIVES = 250
"""Trials per child: few enough that a crashed child narrows down the seed."""
THOROUGH_EVERY = 20
"""Every so many trials, the content is hashed before and after each refusal."""
MAX_CHILD_MEMORY = 2 << 30
"""Bytes of address space of a child; an allocation without bound ends it."""


@dataclass
class CampaignResult:
    """`slowest`: CPU seconds per update in the slowest trial. `failures`: seeds of trials that broke a property."""

    counts: Counter[str] = field(default_factory=Counter)
    failures: list[tuple[int, str]] = field(default_factory=list)
    slowest: float = 0.0


def live(first: int, lives: int) -> CampaignResult:
    """Run trials with consecutive seeds from `first`, in a child process."""
    resource.setrlimit(resource.RLIMIT_AS, (MAX_CHILD_MEMORY, MAX_CHILD_MEMORY))
    result = CampaignResult()
    for seed in range(first, first + lives):
        started = time.process_time()
        try:
            LedgerTrial(random.Random(seed), result.counts).run(UPDATES_PER_TRIAL, thorough=seed % THOROUGH_EVERY == 0)
        except BaseException as error:  # a panic of the library is no Exception
            if isinstance(error, KeyboardInterrupt):
                raise
            result.failures.append((seed, f"{type(error).__name__}: {error}"))
        result.slowest = max(result.slowest, (time.process_time() - started) / UPDATES_PER_TRIAL)
    return result


def run_campaign(updates: int, seed: int, processes: int) -> tuple[CampaignResult, list[int]]:
    """Return the merged results, and the first seed of each child that crashed."""
    total, deaths = CampaignResult(), list[int]()
    trials = -(-updates // UPDATES_PER_TRIAL)
    chunks = [(seed + at, min(LIVES, trials - at)) for at in range(0, trials, LIVES)]
    context = multiprocessing.get_context("fork")
    for group in _group_chunks(chunks, processes):
        children = []
        for first, count in group:
            receiver, sender = context.Pipe(duplex=False)
            child = context.Process(target=lambda s, f, c: s.send(live(f, c)), args=(sender, first, count))
            child.start()
            sender.close()
            children.append((first, child, receiver))
        for first, child, receiver in children:
            try:
                part: CampaignResult = receiver.recv()
            except EOFError:
                deaths.append(first)
            else:
                total.counts += part.counts
                total.failures += part.failures
                total.slowest = max(total.slowest, part.slowest)
            child.join()
    return total, deaths


def _group_chunks(chunks: list[tuple[int, int]], size: int) -> list[tuple[tuple[int, int], ...]]:
    return [tuple(chunks[at : at + size]) for at in range(0, len(chunks), size)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args()
    total, deaths = run_campaign(options.updates, options.seed, options.processes)
    for reason, count in total.counts.most_common():
        print(f"{count:>9}  {reason}")
    updates = total.counts.total() - total.counts["folds, not updates"]
    print(f"{updates:>9}  updates; slowest life {total.slowest * 1000:.1f} ms an update")
    for seed, failure in total.failures[:20]:
        print(f"broken: life {seed}: {failure[:200]}")
    print(f"broken properties: {len(total.failures)}; deaths: {len(deaths)} {deaths or ''}")
    sys.exit(bool(deaths or total.failures))


if __name__ == "__main__":
    main()
