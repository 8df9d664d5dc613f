"""`collect copy` makes the first load of a case, and a task continues it. The history must not notice that.

Each command takes seconds to start, so CI plays one case, and `make fuzz` plays all.
"""

import json
import os
import subprocess
from typing import Any

import pytest

from tests.combinations.cases import Case
from tests.combinations.driver import TaskDriver
from tests.combinations.mesh import Mesh
from tests.combinations.plan import ROUNDS
from tests.combinations.rounds import play_round
from tests.combinations.sources import SOURCES
from tests.combinations.transforms import MASK_KEY, MASK_SECRET
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.shared.tables.stores import STORES
from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.core

_CASES = (
    "sqlite incremental all-tables direct primary-key mask sqlite our-table default add_column",
    "sqlite full all-tables direct primary-key mask sqlite our-table delete add_column",
    "jsonl incremental one-table direct no-key python iceberg our-table default",
    "parquet full one-table direct no-key keep postgresql user-table default add_column",
    "postgresql incremental one-table direct other-key rename duckdb user-table default edit_task",
    "postgresql-changes incremental one-table direct primary-key filter delta our-table soft_delete",
    "postgresql-changes incremental all-tables direct primary-key mask postgresql our-table default add_column",
)


class HandoverDriver(TaskDriver):
    """Runs the task as a command, saves it, and submits that file."""

    def __init__(self, case: Case, mesh: Mesh, spec: dict[str, Any]) -> None:
        super().__init__(case, mesh, spec)
        self._mesh = mesh

    def submit(self) -> None:
        settings = (f"--set={key}={json.dumps(value)}" for key, value in self.spec.items())
        copy = ("copy", "replaced.csv", "replaced/", "--yes", *settings)
        file = f"{self._name}.toml"
        self._collect(*copy)
        steps = self._collect(*copy, "--save", file)
        assert (f"collect secrets set {MASK_SECRET}" in steps) == (self._case.transform == "mask")
        assert "continues where the command ended" in steps
        self._collect("task", "apply", file)
        self._id = self._main.get_task(self._name).id

    def _collect(self, *arguments: str) -> str:
        root = self._mesh.root
        variables = {"XDG_STATE_HOME": str(root / "state"), "COLLECT_URL": self._mesh.main_url, MASK_SECRET: MASK_KEY}
        variables["COLLECT_TOKEN"] = self._mesh.admin_token
        done = subprocess.run(
            [COMMAND[0], *arguments], cwd=root, env=os.environ | variables, capture_output=True, text=True,
            check=False, timeout=HANG_TIMEOUT,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stderr


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
def test_the_sink_equals_the_model_after_a_handover(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> None:
    cases = [*map(Case.parse, _CASES if ROUNDS else _CASES[:1])]
    for case in cases:  # their threads must find the servers running
        STORES[case.sink](request.getfixturevalue)
        if server := SOURCES[case.source].server:
            request.getfixturevalue(server)
    if faults := play_round(cases, request.getfixturevalue, tmp_path_factory.mktemp("handover"), HandoverDriver):
        pytest.fail("\n\n".join(f"{case}\n{fault}" for case, fault in faults.items()), pytrace=False)
