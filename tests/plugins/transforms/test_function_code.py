"""The digest of a function: which edits change it, and that nodes with different code are noticed."""

from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.functions import InvalidFunction
from node.spec.functions import pin_function
from node.spec.problems import SpecProblems
from plugins.transforms.function_code import FunctionCode, find_digest
from tests.node.fake_plugins import make_spec_context

FILES = {
    "main.py": "import json\nfrom shop_rules.tax import add\n\ndef run(row):\n    return add(row)\n",
    "shop_rules/__init__.py": "",
    "shop_rules/tax.py": "from . import rates\n\ndef add(row):\n    return rates.RATE\n",
    "shop_rules/rates.py": "RATE = 0\n",
    "unused.py": "",
}


@pytest.mark.parametrize("function", ["main.py:run", "shop_rules.tax:add"])
@pytest.mark.parametrize(
    ("file", "text", "changes"),
    [
        ("shop_rules/rates.py", "RATE = False\n", True),
        ("shop_rules/__init__.py", "X = 1\n", True),
        ("shop_rules/rates.py", "# a comment\n\nRATE = (\n    0\n)\n", False),
        ("unused.py", "X = 1\n", False),
    ],
)
def test_the_digest_covers_the_imported_code(
    tmp_path: Path, function: str, file: str, text: str, changes: bool
) -> None:
    (tmp_path / "shop_rules").mkdir()
    for name, content in FILES.items():
        (tmp_path / name).write_text(content)
    before = find_digest(function, str(tmp_path))
    (tmp_path / file).write_text(text)
    assert (find_digest(function, str(tmp_path)) != before) == changes


def test_a_syntax_error_names_its_line(tmp_path: Path) -> None:
    (tmp_path / "bad.py").write_text("\ndef run(:\n")
    with pytest.raises(InvalidFunction, match=r"bad\.py, line 2"):
        find_digest("bad.py:run", str(tmp_path))


@pytest.mark.parametrize(
    ("function", "statement", "file"),
    [
        ("main.py:run", "import state", "state.py"),
        ("main.py:run", "def run(row): from plugins import rates", "plugins/rates.py"),
        ("main.py:run", "import node", "libraries/node.py"),
        ("plugins.rates:run", "", "plugins/rates.py"),
    ],
)
def test_a_module_with_the_name_of_an_internal_package_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, function: str, statement: str, file: str
) -> None:
    monkeypatch.syspath_prepend(tmp_path / "libraries")
    (tmp_path / "main.py").write_text(statement)
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    code = FunctionCode(function, str(tmp_path))  # a node must offer it, or the user would not see the error
    with pytest.raises(InvalidFunction, match=f"{file} cannot be imported, because its name clashes"):
        code.load_function()


def test_a_submit_is_refused_while_nodes_have_different_code() -> None:
    table: dict[str, Any] = {"plugin": "python", "function": "a.py:run"}
    problems = SpecProblems()
    context = make_spec_context(programs=frozenset({"a.py:run#01", "a.py:run#02"}))
    pin_function(table, context, "/transform/0", problems, at_sites=False)
    assert [item.message for item in problems.items] == ["the nodes have different code for this function"]
