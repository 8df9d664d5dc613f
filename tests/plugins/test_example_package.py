"""The example package is installed as a wheel by pip, found by its entry points, and run."""

import os
from pathlib import Path

import pytest

from tests.plugins.packages import ROOT, install_package, run_python

pytestmark = pytest.mark.costly

PACKAGE = ROOT / "examples" / "plugin"

SCRIPT = """
import asyncio, json, sys
from collect_node.plugin import Batch, RecordError
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.registry import Registry
from collect_node.plugin.testing import check_source, make_context

registry = Registry.from_entry_points()
info = {f"{one.kind}:{one.name}": one for one in registry.describe_all()}
dates, pick = registry.get_source("dates"), registry.get_transform("pick")
options = decode_options(dates.Options, {"first": "2024-02-27", "last": "2024-03-02"})
records = asyncio.run(check_source(dates, options))
transform = pick()
asyncio.run(transform.initialize(make_context(decode_options(pick.Options, {"fields": {"date": "day"}}))))
picked = transform.apply(Batch(stream="", records=records, start=None, end=1)).records
try:
    transform.apply(Batch(stream="", records=[{"x": 1}], start=None, end=1))
except RecordError as error:
    refused = [error.record, error.code]
try:
    decode_options(dates.Options, {"first": "2024-02-27", "last": "2023-01-01", })
except OptionErrors as error:
    problems = [[one.pointer, one.message] for one in error.problems]
print(json.dumps({
    "versions": [info["source:dates"].version, info["transform:pick"].version],
    "modes": info["source:dates"].modes, "picked": picked, "refused": refused, "problems": problems,
    "file": sys.modules[dates.__module__].__file__,
}))
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_package(PACKAGE, tmp_path_factory.mktemp("example"))


def test_installed_package_is_found_and_holds_the_contract(site: Path) -> None:
    import json

    report = json.loads(run_python(site, "-c", SCRIPT))
    assert report["versions"] == ["1.0.0", "1.0.0"]
    assert report["modes"] == ["full", "range"]
    assert report["picked"] == [
        {"day": day} for day in ("2024-02-27", "2024-02-28", "2024-02-29", "2024-03-01", "2024-03-02")
    ]
    assert report["refused"] == [{"x": 1}, "missing-field"]
    assert report["problems"] == [["/last", "is before first"]]
    assert Path(report["file"]).is_relative_to(site)


def test_its_own_tests_pass(site: Path) -> None:
    output = run_python(site, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(PACKAGE / "tests"), "-c", os.devnull)
    assert "3 passed" in output
