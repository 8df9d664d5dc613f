"""Fetches packages into `.venv-interop`, where they stay for the next run."""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.servers import ROOT, find_program

CACHE = ROOT / ".venv-interop"


def run_program(*command: str | Path, folder: Path | None = None, stdin: bytes = b"") -> str:
    """Return the standard output. Fails with all output if the program does."""
    done = subprocess.run(command, cwd=folder, input=stdin, capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")[-3000:]
    return done.stdout.decode()


def unpack_debian_package(name: str) -> Path:
    """Return the folder `usr` of a package, without installing it."""
    folder = CACHE / "debian" / name
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
            run_program(find_program("apt-get"), "download", name, folder=Path(scratch))
            [package] = Path(scratch).glob("*.deb")
            run_program("dpkg-deb", "--extract", package, Path(scratch, "files"))
            Path(scratch, "files").rename(folder)
    return folder / "usr"


def install_application(name: str, *requirements: str) -> Path:
    """Return the folder `bin` of a virtual environment that has these packages of PyPI."""
    folder = CACHE / name
    if not (folder / "ready").exists():
        run_program(sys.executable, "-m", "venv", folder)
        run_program(folder / "bin" / "python", "-m", "pip", "install", "--quiet", "--no-compile", *requirements)
        (folder / "ready").touch()
    return folder / "bin"


def install_conda_package(name: str, version: str, *, with_dependencies: bool = False) -> Path:
    """Return the folder `bin` of a package of conda-forge."""
    folder = CACHE / name
    if not (folder / "ready").exists():
        options = ["--yes", "--quiet", "--channel", "conda-forge", "--prefix", str(folder)]
        # PostgreSQL 12 needs tzdata, but its package does not say so.
        options.append("tzdata" if with_dependencies else "--no-deps")
        run_program(find_program("micromamba"), "create", *options, f"{name}={version}")
        (folder / "ready").touch()
    return folder / "bin"


def install_npm_packages(name: str, *packages: str) -> Path:
    """Return a folder `node_modules` that has these packages."""
    folder = CACHE / name
    if not (folder / "ready").exists():
        run_program(find_program("npm"), "install", "--prefix", folder, "--ignore-scripts", "--no-audit", *packages)
        (folder / "ready").touch()
    return folder / "node_modules"


def fetch_jars(folder: Path, artifact: str) -> Path:
    """Put `GROUP:NAME:VERSION` and its dependencies into a folder, unless that exists."""
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        coordinates = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>"
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            Path(scratch, "pom.xml").write_text(
                f"<project><modelVersion>4.0.0</modelVersion>{coordinates.format('test', 'test', 1)}<dependencies>"
                f"<dependency>{coordinates.format(*artifact.split(':'))}</dependency></dependencies></project>"
            )
            goal = ("dependency:copy-dependencies", "-DincludeScope=runtime", "-DoutputDirectory=jars")
            run_program(find_program("mvn"), "-q", "-B", *goal, folder=Path(scratch))
            Path(scratch, "jars").rename(folder)
    return folder
