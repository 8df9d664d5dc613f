"""Chooses the cases. Those in `cases.txt` are fixed, so that a new value or rule does not change all others.

More are generated for the pairs of values that they lack. `python -m tests.combinations.plan` adds these to the file.
"""

import functools
import itertools
import os
import random
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from tests.combinations.cases import EVENTS, PARTS, Case
from tests.combinations.outcomes import REFUSALS, STOPS, ends_early, find_refusal

FILE = Path(__file__).with_name("cases.txt")
MAX_EVENTS = 3
CANDIDATES = 300
"""The number of random cases from which the best is chosen."""
Value = tuple[str, str]
Pair = tuple[Value, Value]
ROUNDS = int(os.environ.get("COMBINATION_ROUNDS", "0"))
SEED = int(os.environ.get("COMBINATION_SEED", "1"))


def list_pairs(case: Case) -> set[Pair]:
    """List the pairs of values that a case tests. One that is refused, or stops at once, tests none."""
    if ends_early(case):
        return set()
    values = [*zip(PARTS, case, strict=False)]
    events = [("event", event) for event in case.events]
    return {*itertools.combinations(values, 2), *itertools.product(values, events)}  # type: ignore[arg-type]  # text


def draw_cases(chance: random.Random, fixed: Mapping[str, str]) -> Iterator[Case]:
    """Draw possible cases without events. The result may be empty, if the `fixed` values exclude each other."""
    for _ in range(CANDIDATES):
        case = Case._make([*(fixed.get(part) or chance.choice(values) for part, values in PARTS.items()), ()])
        if case.is_possible() and ("event" not in fixed or case.allows_event(fixed["event"])):
            yield case


def add_events(case: Case, missing: set[Pair]) -> Case:
    values = [*zip(PARTS, case, strict=False)]
    gains = {event: sum((value, ("event", event)) in missing for value in values) for event in EVENTS}
    useful = [event for event in EVENTS if gains[event] and case.allows_event(event)]
    return case._replace(events=tuple(sorted(useful, key=lambda event: -gains[event])[:MAX_EVENTS]))


def cover_pairs(given: Iterable[Case]) -> list[Case]:
    """Add cases until all pairs are covered."""
    chance = random.Random(0)
    cases = list(given)
    values = [(part, value) for part, choices in {**PARTS, "event": EVENTS}.items() for value in choices]
    missing = {pair for pair in itertools.combinations(values, 2) if pair[0][0] != pair[1][0]}
    missing.difference_update(*map(list_pairs, cases))
    sizes = {part: len(choices) for part, choices in PARTS.items()}
    for pair in sorted(missing, key=lambda pair: (-sizes[pair[0][0]] * sizes.get(pair[1][0], 1), pair)):
        drawn = draw_cases(chance, dict(pair))
        while pair in missing and (usable := [case for case in drawn if not ends_early(case)]):
            candidates = [add_events(case, missing) for case in usable]
            cases.append(max(candidates, key=lambda case: len(list_pairs(case) & missing)))
            missing -= list_pairs(cases[-1])
            drawn = draw_cases(chance, dict(pair))
    return cases


def cover_outcomes(given: Iterable[Case]) -> list[Case]:
    """Add cases until each refusal and each stop occurs."""
    chance = random.Random(0)
    cases = list(given)
    for refusal in REFUSALS:
        if refusal not in map(find_refusal, cases):
            cases += itertools.islice((case for case in draw_cases(chance, {}) if find_refusal(case) is refusal), 1)
    for stop in STOPS:
        if not any(map(stop.is_reached, cases)):
            events = tuple({stop.event} & {*EVENTS})
            drawn = (case._replace(events=events) for _ in range(20) for case in draw_cases(chance, {}))
            cases += itertools.islice(filter(stop.is_reached, drawn), 1)
    return cases


@functools.cache
def plan_cases() -> list[Case]:
    """Return the fixed set."""
    return cover_outcomes(cover_pairs(map(Case.parse, FILE.read_text().splitlines())))


def explore_cases(sink: str, seed: int, count: int) -> list[Case]:
    """Draw cases for a sink that have all events, in any order."""
    chance = random.Random(f"{sink} {seed}")
    cases: list[Case] = []
    while len(cases) < count:
        case = next(draw_cases(chance, {"sink": sink}))
        if not ends_early(case) or chance.random() < 0.1:
            events = [*filter(case.allows_event, EVENTS)]
            cases.append(case._replace(events=tuple(chance.sample(events, len(events)))))
    return cases


def cover_value(part: str, value: str) -> list[Case]:
    """Choose cases that pair this value with each other one."""
    chance = random.Random(f"{value} {SEED}")
    drawn = [case for _ in range(10) for case in draw_cases(chance, {part: value}) if not ends_early(case)]
    with_events = (case._replace(events=tuple(filter(case.allows_event, EVENTS))) for case in drawn)
    missing = {pair for case in with_events for pair in list_pairs(case) if (part, value) in pair}
    cases = []
    while missing:
        candidates = [add_events(case, missing) for case in drawn]
        cases.append(max(candidates, key=lambda case: len(list_pairs(case) & missing)))
        missing -= list_pairs(cases[-1])
    return cases


if __name__ == "__main__":
    FILE.write_text("".join(f"{case}\n" for case in sorted(plan_cases())))
