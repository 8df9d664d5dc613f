"""The example package is installed as a wheel by pip, found by its entry points, and run."""

import base64
import hashlib
import os
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "examples" / "plugin"

SCRIPT = """
import asyncio, json, sys
from collect_node.plugin import Batch, RecordError
from plugins.option_decoding import OptionErrors, decode_options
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


def build_wheel(package: Path, into: Path) -> Path:
    """A wheel of a pure package, made from its pyproject.toml; the test needs no network for a build tool."""
    tables = tomllib.loads((package / "pyproject.toml").read_text())
    project: dict[str, Any] = tables["project"]
    (folder,) = tables["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    stem = f"{project['name'].replace('-', '_')}-{project['version']}"
    points = "".join(
        f"[{group}]\n" + "".join(f"{name} = {value}\n" for name, value in entries.items())
        for group, entries in project["entry-points"].items()
    )
    files = {
        path.relative_to(package).as_posix(): path.read_bytes()
        for path in sorted((package / folder).rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts
    }
    metadata = f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n"
    files |= {
        f"{stem}.dist-info/METADATA": metadata.encode(),
        f"{stem}.dist-info/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{stem}.dist-info/entry_points.txt": points.encode(),
    }
    record = "".join(f"{name},sha256={_hash_for_record(data)},{len(data)}\n" for name, data in files.items())
    wheel = into / f"{stem}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, data in [*files.items(), (f"{stem}.dist-info/RECORD", record.encode())]:
            archive.writestr(name, data)
    return wheel


def _hash_for_record(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    base = tmp_path_factory.mktemp("example")
    target = base / "site"
    pip = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-index",
        "--no-deps",
        "--target",
        str(target),
    ]
    subprocess.run([*pip, str(build_wheel(PACKAGE, base))], check=True)
    return target


def run_python(site: Path, *arguments: str) -> str:
    environment = {**os.environ, "PYTHONPATH": f"{site}{os.pathsep}{ROOT}", "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=site, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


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
