"""Installs a package of `examples` as a wheel, apart from the environment."""

import base64
import hashlib
import os
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]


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


def install_package(package: Path, base: Path) -> Path:
    """Install it with pip into a folder below `base`, and return that folder."""
    target = base / "site"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--target", str(target)]
    subprocess.run([*pip, str(build_wheel(package, base))], check=True)
    return target


def run_python(site: Path, *arguments: str) -> str:
    environment = {**os.environ, "PYTHONPATH": f"{site}{os.pathsep}{ROOT}", "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=site, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
