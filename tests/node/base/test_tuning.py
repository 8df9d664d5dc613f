"""A node needs enough open files, and frees its reference cycles."""

import math
import resource
import subprocess
import sys

import pytest

from node.base.data_directory import CannotStart
from node.base.tuning import MIN_OPEN_FILES, check_open_file_limit


@pytest.mark.parametrize("most", [10, MIN_OPEN_FILES - 1])
def test_too_few_open_files_are_refused_with_the_remedy(monkeypatch: pytest.MonkeyPatch, most: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (10, most))
    with pytest.raises(CannotStart, match=rf"can open {most} files \(ulimit -Hn\).*raise the limit"):
        check_open_file_limit()


@pytest.mark.parametrize("most", [MIN_OPEN_FILES, resource.RLIM_INFINITY])
def test_a_sufficient_open_file_limit_is_accepted(monkeypatch: pytest.MonkeyPatch, most: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (10, most))
    check_open_file_limit()


SWEEP_PROGRAM = """
import gc, sys, weakref
from node.base.tuning import MIN_SWEEP_INTERVAL, schedule_garbage_sweeps, tune_interpreter

class Job: ...

tune_interpreter()
timers = []
schedule_garbage_sweeps(lambda *timer: timers.append(timer), float(sys.argv[1]))
job = Job()
job.cycle = job
is_alive = weakref.ref(job)
gc.collect()  # it was still running at a collection
del job
kept = [[] for _ in range(10_000)]
timers.pop()[1]()
print(is_alive() is None, [delay >= MIN_SWEEP_INTERVAL for delay, _ in timers])
"""


@pytest.mark.parametrize(("max_blocks", "is_freed"), [(math.inf, True), (100_000, True), (5000, False)])
def test_old_reference_cycles_are_freed_unless_the_heap_is_large(max_blocks: float, *, is_freed: bool) -> None:
    """In a process of its own, because it changes the interpreter."""
    output = subprocess.check_output([sys.executable, "-c", SWEEP_PROGRAM, str(max_blocks)], text=True)
    assert output == f"{is_freed} [True]\n"
