"""No module uses a function that could turn input into code, except the one that imports code from an admin."""

import ast
import re
import unicodedata
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("collect_node", "gossip", "node", "plugins", "sharding", "state", "tui")
FORBIDDEN_MODULES = {
    "pickle",
    "marshal",
    "shelve",
    "dill",
    "cloudpickle",
    "jsonpickle",
    "joblib",
    "multiprocessing",
    "code",
}
FORBIDDEN_CALLS = {
    "eval", "exec", "compile", "__import__", "load_all", "unsafe_load", "full_load", "recv_pyobj", "send_pyobj",
    "recv_serialized",
}  # fmt: skip
ALLOWED_CALLS = {"re.compile", "jmespath.compile"}
SENT_CODE = ROOT / "plugins/transforms/sent_code.py"
"""Runs code on nodes with `--accept-code`. tests/node/services/test_code.py checks whose code gets there."""
SUSPECT_WORD = re.compile(rf"\b({'|'.join(FORBIDDEN_MODULES | FORBIDDEN_CALLS)}|yaml)\b")
"""A module without any of these words need not be parsed."""


def find_unsafe_code(source: str) -> list[str]:
    """What in this module could turn bytes into code, with its line."""
    if not SUSPECT_WORD.search(unicodedata.normalize("NFKC", source)):  # as Python normalises names
        return []
    hits = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else [node.module or ""]
            hits += [f"line {node.lineno}: {name}" for name in names if name.split(".")[0] in FORBIDDEN_MODULES]
        elif isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            name = called.rpartition(".")[2]
            if (name in FORBIDDEN_CALLS or called == "yaml.load") and called not in ALLOWED_CALLS:
                hits.append(f"line {node.lineno}: {called}")
    return hits


@pytest.mark.costly
@pytest.mark.parametrize("package", PACKAGES)
def test_no_module_turns_bytes_into_code(package: str) -> None:
    paths = set((ROOT / package).rglob("*.py")) - {SENT_CODE}
    wrong = [f"{path.name}: {hit}" for path in paths for hit in find_unsafe_code(path.read_text())]
    assert not wrong, "\n".join(wrong)


def test_sent_code_is_executed_in_one_place() -> None:
    calls = sorted(hit.partition(": ")[2] for hit in find_unsafe_code(SENT_CODE.read_text()))
    assert calls == ["builtins.__import__", "builtins.__import__", "compile", "exec"]


@pytest.mark.parametrize(
    "source",
    [
        "import pickle", "from marshal import loads", "import yaml\nyaml.load(x)", "s.recv_pyobj()", "eval(x)",
        "import yaml\nyaml.unsafe_load(x)", "builtins.exec(x)", "import multiprocessing.pool",
    ],
)  # fmt: skip
def test_the_check_detects_unsafe_imports_and_calls(source: str) -> None:
    assert find_unsafe_code(source)


def test_the_check_accepts_harmless_calls() -> None:
    assert not find_unsafe_code("import re, yaml\nre.compile('x')\nyaml.safe_load(y)\nmodel.evaluate(z)")


@pytest.mark.costly
def test_only_the_python_transform_imports_a_file_by_its_path() -> None:
    """It runs what `[exec] functions` allows, as tests/plugins/transforms/test_python.py checks, and sent code."""
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    loaders = [path.name for path in paths if re.search(r"exec_module|load_module\(|runpy", path.read_text())]
    assert sorted(loaders) == ["function_code.py", SENT_CODE.name]
