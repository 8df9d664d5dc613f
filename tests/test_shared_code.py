"""Tests share code through `tests/support`, the other modules of their area, and fixtures."""

import ast
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
ROOT = TESTS.parent


def list_imported_test_files(source: str) -> list[str]:
    """Return the names of the repository's `test_*.py` modules that the source code imports."""
    names: set[str] = set()
    for statement in ast.walk(ast.parse(source)):
        if isinstance(statement, ast.Import):
            names.update(alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.module:
            names.add(statement.module)
            names.update(f"{statement.module}.{alias.name}" for alias in statement.names)

    paths = {name: ROOT / f"{name.replace('.', '/')}.py" for name in names}
    return sorted(name for name, path in paths.items() if path.name.startswith("test_") and path.is_file())


def test_no_module_imports_a_test_file() -> None:
    for path in TESTS.rglob("*.py"):
        source = path.read_text(encoding="utf-8")

        # Parsing every file would take seconds, so skip those that have `test_` only in the names of their tests.
        if re.search(r"(?<!def )test_(?<!\wtest_)", source):
            imported = list_imported_test_files(source)
            assert not imported, f"{path.relative_to(ROOT)}: move the shared code into a module without tests"


@pytest.mark.parametrize(
    "source",
    [
        "import tests.test_shared_code",
        "from tests import test_shared_code as other",
        "from tests.test_shared_code import ROOT",
        "def load():\n    from tests.test_shared_code import ROOT",
    ],
)
def test_each_form_of_import_is_found(source: str) -> None:
    assert list_imported_test_files(source) == ["tests.test_shared_code"]
