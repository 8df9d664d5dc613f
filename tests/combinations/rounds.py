"""Plays several histories side by side on one mesh, because they mostly wait. They share its restart."""

import contextlib
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.combinations.cases import Case
from tests.combinations.driver import TaskDriver
from tests.combinations.history import History
from tests.combinations.mesh import Mesh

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
