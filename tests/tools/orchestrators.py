"""`make orchestrators`: the examples for Airflow and Dagster, run by the real tools against a real node.

Each tool has an environment of its own, `.venv-airflow` and `.venv-dagster`, with the small wheel only.
"""

import os
import subprocess
from pathlib import Path

import pytest

from collect_node import Client
from tests.node.running import RunningNode, module_node
from tests.tools.reference import ROOT

__all__ = ["module_node"]
COMMANDS = {
    "airflow": ["db migrate", f"dags test collect_orders -f {ROOT}/examples/airflow_dag.py"],
    "dagster": [f"asset materialize -f {ROOT}/examples/dagster_asset.py --select orders"],
}
SUCCESS = {"airflow": "loaded 3 rows", "dagster": "ASSET_MATERIALIZATION"}


@pytest.mark.parametrize("tool", COMMANDS)
def test_the_example_succeeds_and_fails_with_its_run(node: RunningNode, tool: str, tmp_path: Path) -> None:
    environ = {
        **os.environ,
        "COLLECT_URL": node.url,
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__CORE__DAGS_FOLDER": str(ROOT / "examples"),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "DAGSTER_HOME": str(tmp_path),
    }
    (tmp_path / "dagster.yaml").write_text("telemetry: {enabled: false}")

    def run_tool(command: str) -> tuple[int, str]:
        words = [str(ROOT / f".venv-{tool}/bin/{tool}"), *command.split()]
        done = subprocess.run(words, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout + done.stderr

    (source := node.root / "orders.csv").write_text("id\n1\n2\n3\n")
    spec = {"source": {"plugin": "csv", "path": "orders.csv"}, "sink": {"plugin": "jsonl", "path": "orders"}}
    Client(node.url).run({"name": "orders", **spec})
    for command in COMMANDS[tool]:
        code, output = run_tool(command)
        assert code == 0, output
    assert SUCCESS[tool] in output, output
    source.unlink()
    code, output = run_tool(COMMANDS[tool][-1])
    print(*(line for line in output.splitlines() if "orders.csv" in line), sep="\n")
    assert code != 0, output
    assert "orders.csv" in output, output
    assert SUCCESS[tool] not in output, output
