"""Clients that are generated from /openapi.json control tasks on a real node. generated_clients/ has their programs."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from collect_node import Client
from tests.node.running import RunningNode
from tests.support.servers import ROOT, find_program

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).with_name("generated_clients")
PYTHON_TOOLS = ROOT / ".venv-openapi" / "bin"
NPM_PACKAGES = ROOT / ".node-servers" / "node_modules"
PYTHON_CONFIG = "content_type_overrides: {application/x-ndjson: application/octet-stream}"
"""openapi-python-client does not know NDJSON. With this setting, it passes the lines as a file."""
PROGRAM_TIMEOUT = 600


@pytest.fixture
def document(node: RunningNode, tmp_path: Path) -> dict[str, Any]:
    """The node's /openapi.json, which is also saved in `tmp_path`. The node gets the files that the programs read."""
    (node.root / "rows.jsonl").write_text('{"n":0}\n{"n":1}\n{"n":2}\n')
    (node.root / "broken.jsonl").write_text("broken\n")
    with Client([node.url]) as client:
        described = client.get_openapi()
    (tmp_path / "openapi.json").write_text(json.dumps(described))
    return described


def run_program(folder: Path, *command: str | Path) -> str:
    """Run a program that must succeed, and return all that it has printed."""
    # openapi-python-client formats its result with the ruff that it finds in PATH.
    environment = os.environ | {"HOME": str(folder), "PATH": f"{PYTHON_TOOLS}{os.pathsep}{os.environ['PATH']}"}
    result = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT, check=False
    )
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    return output


def list_operations(document: dict[str, Any]) -> set[str]:
    return {operation["operationId"] for methods in document["paths"].values() for operation in methods.values()}


def get_token(node: RunningNode) -> str:
    return node.headers["Authorization"].removeprefix("Bearer ")


def test_a_generated_python_client_controls_tasks(node: RunningNode, document: dict[str, Any], tmp_path: Path) -> None:
    generator, python = PYTHON_TOOLS / "openapi-python-client", PYTHON_TOOLS / "python"
    if not generator.exists():
        pytest.skip("openapi-python-client is not installed: run `make servers`")
    assert PYTHON_CONFIG in (ROOT / "docs/reference/api/results.md").read_text()
    (tmp_path / "config.yaml").write_text(PYTHON_CONFIG)
    options = "--path openapi.json --config config.yaml --meta none --output-path collect_api --fail-on-warning"
    run_program(tmp_path, generator, "generate", *options.split())

    package = tmp_path / "collect_api"
    assert {module.stem for module in package.glob("api/*/*.py")} - {"__init__"} == list_operations(document)
    models = re.findall(r'"(\w+)",', (package / "models/__init__.py").read_text())
    assert set(models) >= document["components"]["schemas"].keys()

    program = shutil.copy(PROGRAMS / "control_tasks.py", tmp_path)
    options = "-m mypy --strict --follow-imports=silent"
    run_program(tmp_path, sys.executable, *options.split(), "--python-executable", python, program)
    run_program(tmp_path, python, program, node.url, get_token(node))


def test_a_generated_typescript_client_controls_tasks(
    node: RunningNode, document: dict[str, Any], tmp_path: Path
) -> None:
    if not (NPM_PACKAGES / "openapi-typescript").is_dir():
        pytest.skip("openapi-typescript is not installed: run `make servers-npm`")
    nodejs = find_program("node")
    (tmp_path / "node_modules").symlink_to(NPM_PACKAGES)
    output = run_program(tmp_path, nodejs, NPM_PACKAGES / ".bin/openapi-typescript", "openapi.json", "-o", "api.d.ts")
    # A warning does not change the exit status. Without one, there is a line with the version and one with the result.
    assert len(output.splitlines()) == 2, output

    types = (tmp_path / "api.d.ts").read_text()
    assert set(re.findall(r'operations\["(\w+)"\]', types)) == list_operations(document)
    assert set(re.findall(r"^ {8}(\w+): ", types, re.MULTILINE)) >= document["components"]["schemas"].keys()
    assert not re.findall(r"^ {9,}.*Record<string, never>", types, re.MULTILINE), "these objects can hold nothing"

    shutil.copy(PROGRAMS / "control_tasks.mts", tmp_path)
    # Without the last option, tsc also checks the types of all other packages in the folder.
    options = "--strict --target es2022 --module nodenext --typeRoots none"
    run_program(tmp_path, nodejs, NPM_PACKAGES / ".bin/tsc", *options.split(), "control_tasks.mts")
    run_program(tmp_path, nodejs, "control_tasks.mjs", node.url, get_token(node))
