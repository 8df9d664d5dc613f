"""How the modules of a bundle find each other, and nothing else finds them."""

import importlib.util
from typing import Any

import pytest

from collect_node._plugin.functions import InvalidFunction
from collect_node._plugin.local_faults import may_be_local
from collect_node.schema.code import CodeBundle
from plugins.transforms.sent_code import SentCode, check_bundle


def load(function: str, files: dict[str, str], tenant: str = "default") -> Any:
    bundle = CodeBundle(function=function, tenant=tenant, digest="0" * 16, files=files)
    check_bundle(bundle)
    return SentCode(bundle).load_function()


@pytest.mark.parametrize(
    "body",
    [
        "import tariff.rates; return tariff.rates.RATE",
        "import tariff.rates as rates; return rates.RATE",
        "from tariff import rates; return rates.RATE",
        "from tariff.rates import RATE; return RATE",
        "from .rates import RATE; return RATE",
    ],
)
def test_a_late_import_finds_its_own_version(body: str) -> None:
    old, new = (
        load("tariff.main:get", {"tariff/main.py": f"def get(): {body}", "tariff/rates.py": f"RATE = {rate}"})
        for rate in (1, 2)
    )
    assert [new(), old(), new()] == [2, 1, 2]
    assert importlib.util.find_spec("tariff") is None


def test_tenants_share_no_variables_but_the_functions_of_a_module_do() -> None:
    files = {"my-feed.py": "seen = []\ndef add(): seen.append(1)\ndef count(): return len(seen)"}
    load("my-feed.py:add", files)()
    assert load("my-feed.py:count", files)() == 1
    assert load("my-feed.py:count", files, "sales")() == 0


@pytest.mark.parametrize("name", ["json", "msgspec", "collect_node"])
def test_the_file_of_a_function_hides_no_library(name: str) -> None:
    function = load(f"{name}.py:get", {f"{name}.py": f"import {name}\ndef get(): return {name}"})
    assert function() is importlib.import_module(name)


@pytest.mark.parametrize(
    ("text", "message"),
    [("import absent_library", "feed.py, line 1: No module named 'absent_library'"), ("new syntax", "with Python 3")],
)
def test_a_missing_library_or_an_older_python_is_a_fault_of_the_host(text: str, message: str) -> None:
    with pytest.raises(InvalidFunction, match=message) as caught:
        load("feed.py:read", {"feed.py": text})
    assert may_be_local(caught.value)
