"""Plays several histories side by side on one mesh, because they mostly wait. They share its restart."""

import contextlib
import re
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.combinations.cases import Case
from tests.combinations.driver import TaskDriver
from tests.combinations.history import SECRET, History
from tests.combinations.mesh import Mesh
from tests.combinations.sources import SOURCES
from tests.plugins.shared.tables.stores import STORES

MAX_CASES = 16
"""The most cases for one round. PostgreSQL allows ten replication connections."""


def play_round(
    cases: Sequence[Case], servers: Callable[[str], Any], root: Path, driver: type[TaskDriver] = TaskDriver
) -> dict[Case, str]:
    """Return the fault of each case that has one. `servers` returns the value of a server's fixture."""
    faults: dict[Case, str] = {}

    def play_part(history: History, part: Callable[[History], None]) -> None:
        try:
            if history.case not in faults:
                part(history)
        except Exception as error:  # noqa: BLE001 -- the other cases go on
            text = str(error) if isinstance(error, AssertionError) else traceback.format_exc()
            faults[history.case] = f"in the step {history.step}: {text}"
            with contextlib.suppress(Exception):
                history.close()

    with contextlib.closing(Mesh(root)) as mesh, ThreadPoolExecutor(len(cases)) as threads:
        histories = [History(case, mesh, servers, driver) for case in cases]

        def play_all(part: Callable[[History], None]) -> None:
            list(threads.map(play_part, histories, [part] * len(histories)))

        play_all(History.begin)
        mesh.close()
        play_all(History.change_rows_unseen)
        mesh.start()
        play_all(History.resume)
        play_all(History.close)
    return faults


def play_cases(cases: list[Case], request: pytest.FixtureRequest) -> None:
    capfd = request.getfixturevalue("capfd")
    for name in sorted({SOURCES[case.source].server for case in cases} - {""}):
        request.getfixturevalue(name)  # the threads of the cases must find the servers running
    for sink in sorted({case.sink for case in cases}):
        STORES[sink](request.getfixturevalue)
    faults: dict[Case, str] = {}
    for start in range(0, len(cases), MAX_CASES):
        root = request.getfixturevalue("tmp_path_factory").mktemp(cases[start].sink)
        faults |= play_round(cases[start : start + MAX_CASES], request.getfixturevalue, root)
    log = capfd.readouterr().err
    report = [f"COMBINATION='{case}'\n{fault}" for case, fault in faults.items()]
    report += [f"a masked value is logged: {line}" for line in re.findall(f".*{SECRET}.*", log)]
    if report:
        warnings = [line for line in log.splitlines() if "[info" not in line]
        # The faults come last, because a run that is cut off has printed only the end of each failure.
        pytest.fail("\n\n".join(["\n".join(warnings[-50:]), *report]), pytrace=False)
