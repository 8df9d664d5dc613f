"""`collect_node` is documented and quick to import, and its launcher ignores foreign packages of the same names."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.tools import wheel

ROOT = Path(__file__).resolve().parent.parent


def list_undocumented(scope: ast.Module | ast.ClassDef) -> list[str]:
    names = []
    for item in scope.body:
        if isinstance(item, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and item.name[0] != "_":
            names += [] if ast.get_docstring(item) else [item.name]
            if isinstance(item, ast.ClassDef):
                names += [f"{item.name}.{name}" for name in list_undocumented(item)]
    return names


@pytest.mark.costly
def test_every_public_class_and_function_has_a_docstring() -> None:
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in sorted((ROOT / "collect_node").rglob("*.py"))
        for name in list_undocumented(ast.parse(path.read_bytes()))
    ]
    assert not missing, "\n".join(missing)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("statement", "unwanted"),
    [
        ("import collect_node.plugin, collect_node.schema.spec", {"aiohttp", "collect_node.client"}),
        ("from collect_node import Client, ProblemError, Unreachable", {"aiohttp", "node", "plugins"}),
    ],
)
def test_an_import_loads_only_what_it_needs(statement: str, unwanted: set[str]) -> None:
    code = f"import sys; {statement}; print(*sys.modules)"
    assert not unwanted & set(subprocess.check_output([sys.executable, "-c", code], text=True).split())


def test_the_command_line_and_the_tui_send_no_raw_requests() -> None:
    paths = [*ROOT.glob("node/commands/cli/*.py"), *ROOT.glob("tui/**/*.py")]
    raw = re.compile(r"\.(request|stream_lines|download_file)\(")
    assert [path.name for path in paths if raw.search(path.read_text())] == []


def test_the_small_wheel_needs_the_same_versions_as_the_full_one() -> None:
    small, full = (
        tomllib.loads((folder / "pyproject.toml").read_text())["project"] for folder in (ROOT / "collect_node", ROOT)
    )
    assert set(small["dependencies"]) <= set(full["dependencies"])
    assert small["requires-python"] == full["requires-python"]


@pytest.mark.slow
@pytest.mark.processes
def test_commands_and_workers_ignore_foreign_packages(tmp_path: Path) -> None:
    """This is the editable install. `python -m tests.tools.wheel` does the same with an installed wheel."""
    wheel.check_collection(Path(sys.executable).parent, tmp_path)


def test_the_launcher_leaves_the_search_path_alone(tmp_path: Path) -> None:
    """Moving site-packages to the front instead would let it shadow the standard library."""
    (tmp_path / "probe.py").write_text("import sys\ndef main(): print(sys.path)")
    paths = [
        subprocess.check_output([sys.executable, "-P", *words], env={**os.environ, "PYTHONPATH": str(tmp_path)})
        for words in (["-m", "collect_node.launcher", "probe"], ["-c", "import probe; probe.main()"])
    ]
    assert paths[0] == paths[1]
