"""Distributing the tests loses and duplicates none, and each worker begins with its own kind of test."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.distribution import SCENARIO_PREFIX, SIMULATION_PREFIX, distribute_tests


def _make_test_ids(scenarios: int, worlds: int, small: int) -> list[str]:
    return [
        *(f"tests/node/test_{i}.py" for i in range(small // 2)),
        *(f"{SCENARIO_PREFIX}test_chaos.py::{i}" for i in range(scenarios - 1)),
        f"{SCENARIO_PREFIX}test_versions.py::long",
        *(f"{SIMULATION_PREFIX}::{i}" for i in range(worlds)),
        *(f"tests/state/test_{i}.py" for i in range(small - small // 2)),
    ]


@pytest.mark.parametrize("workers", [3, 4, 5, 8])
@pytest.mark.parametrize(("scenarios", "worlds", "small"), [(90, 300, 2800), (5, 5, 0), (300, 10, 40), (1, 90, 7)])
def test_each_test_is_distributed_exactly_once(workers: int, scenarios: int, worlds: int, small: int) -> None:
    tests = _make_test_ids(scenarios, worlds, small)
    assert sorted(distribute_tests(tests, workers, str)) == sorted(tests)


def test_each_process_begins_with_its_kind() -> None:
    tests = _make_test_ids(90, 300, 2800)
    order, share = distribute_tests(tests, 5, str), len(tests) // 5
    firsts = [order[number * share] for number in range(5)]
    assert firsts[0].startswith(f"{SCENARIO_PREFIX}test_versions")
    assert all(first.startswith(SCENARIO_PREFIX) for first in firsts[:3])
    assert all(first.startswith(SIMULATION_PREFIX) for first in firsts[3:])


@pytest.mark.parametrize("workers", [1, 2])
def test_few_processes_keep_the_order(workers: int) -> None:
    tests = _make_test_ids(9, 30, 20)
    assert distribute_tests(tests, workers, str) == tests


def test_the_nightly_run_has_every_part() -> None:
    root = Path(__file__).parents[1]
    parts = (root / "Makefile").read_text().partition("\nPARTS := ")[2].splitlines()[0].split()
    workflow = yaml.safe_load((root / ".github/workflows/ci.yml").read_text())
    assert json.dumps([*parts, "rest"]) in workflow["jobs"]["servers"]["strategy"]["matrix"]["part"]
    assert all((root / "tests" / part).is_dir() for part in parts)

    targets = {job["target"] for job in workflow["jobs"]["nightly"]["strategy"]["matrix"]["include"]}
    assert targets == {"sim", "chaos", "upgrade-test", "audit"}


@pytest.mark.costly
def test_a_core_pattern_that_chooses_no_case_fails(tmp_path: Path) -> None:
    for pattern in ("sqlite", "renamed", "mysql"):
        (tmp_path / f"test_{pattern}.py").write_text(
            "import pytest\n"
            f"@pytest.mark.core('postgres*', {pattern!r})\n"
            "@pytest.mark.campaign('mysql')\n"
            "@pytest.mark.parametrize('server', ['postgresql', 'mysql', 'sqlite'])\n"
            "def test_rows(server): pass\n"
        )
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only", str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert set(re.findall(r"core\('(.+?)'\) matches no case", done.stdout)) == {"renamed", "mysql"}
