"""`collect connectors`: installs Singer and Airbyte programs on this host, each in an environment of its own.

`connectors/NAME` in the data directory is a link to the environment. An installation makes a new environment and moves
the link only when it is complete, so a failure leaves the old one working.
"""

import importlib.metadata
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from node.cli.failures import USAGE, Failure
from node.cli.output import emit
from node.cli.session import Many, Output

if TYPE_CHECKING:
    from node.config.config import Config

Name = Annotated[str, Parameter(help="Its name in task files and in node.toml, such as tap-mysql.")]
ConfigFile = Annotated[Path | None, Parameter(help="The node.toml of the node.")]
DataDir = Annotated[Path | None, Parameter(help="The data directory of the node, if a flag sets it.")]
MANIFESTS = "source-declarative-manifest"
"""The command of airbyte-cdk that runs manifests."""


def install(
    name: Name,
    /,
    *,
    package: Annotated[Many, Parameter(help="What pip installs. By default NAME. Repeat it for several.")] = (),
    python: Annotated[str | None, Parameter(help="The Python to use, if the package needs another.")] = None,
    config: ConfigFile = None,
    data_dir: DataDir = None,
) -> None:
    """Install or upgrade a Singer tap, a Singer target or airbyte-cdk for the node on this host.

    Run it as the user of the node. It prints the line for node.toml that allows the program.

    For example:

        collect connectors install target-jsonl
        collect connectors install tap-mysql --package pipelinewise-tap-mysql==1.5.6
    """
    settings = _load(config, data_dir)
    link = _link(settings, name)
    try:
        settings.node.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        link.parent.mkdir(exist_ok=True)
        _replace(link, python or sys.executable, package or [name])
    except OSError as error:
        raise Failure(f"{name} was not installed: {error.filename}: {error.strerror}") from None
    print(f"installed {_versions(link)} in {link}")
    if name not in settings.exec.programs:
        print("to allow it, add this to node.toml and restart the node:\n")
        print(f'    [exec.programs]\n    {name} = ["{_command(link)}"]')


def list_connectors(*, config: ConfigFile = None, data_dir: DataDir = None, output: Output = "table") -> None:
    """List the programs that are installed or allowed for the node on this host.

    For example:

        collect connectors list
    """
    from node.execution.programs import environments, executables

    settings = _load(config, data_dir)
    folder, found = environments(settings), executables(settings)
    names = {link.name for link in folder.glob("[!.]*")} | settings.exec.programs.keys()
    states = dict.fromkeys(settings.exec.programs, "not installed") | dict.fromkeys(found, "ready")
    rows = [
        {
            "name": name,
            "state": states.get(name, "not allowed"),
            "packages": _versions(folder / name),
            "file": found.get(name),
        }
        for name in sorted(names)
    ]
    emit(rows, rows, output)


def remove(name: Name, /, *, config: ConfigFile = None, data_dir: DataDir = None) -> None:
    """Remove the environment of a program from this host.

    For example:

        collect connectors remove target-jsonl
    """
    link = _link(_load(config, data_dir), name)
    if not link.is_symlink():
        raise Failure(
            f"{name} is not installed in {link.parent}; `collect connectors list` shows the installed programs",
            USAGE,
        )
    try:
        link.unlink()
    except OSError as error:
        raise Failure(f"{link}: cannot be removed: {error.strerror}") from None
    _sweep(link)
    print(f"removed {name}")


def _load(file: Path | None, data_dir: Path | None) -> "Config":
    from node.config.config import ConfigError, load

    try:
        return load(file, os.environ, {"node.data_dir": str(data_dir)} if data_dir else {})
    except ConfigError as error:
        raise Failure(str(error), USAGE) from None


def _link(settings: "Config", name: str) -> Path:
    from node.config.values import PROGRAM
    from node.execution.programs import environments

    if not PROGRAM.fullmatch(name):
        raise Failure(
            f"{name!r} is not a valid name: use letters, digits, _ and -, and give a version with --package",
            USAGE,
        )
    return environments(settings) / name


def _replace(link: Path, python: str, packages: Sequence[str]) -> None:
    new = Path(tempfile.mkdtemp(prefix=f".{link.name}.", dir=link.parent))
    pip = [str(new / "bin" / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    try:
        for command in ([python, "-m", "venv", str(new)], [*pip, *packages]):
            if subprocess.run(command, check=False).returncode:  # noqa: S603 -- the operator's own words
                raise Failure(f"{link.name} was not installed: {command[2]} has failed; check --package and --python")
        (new / "link").symlink_to(new.name)
        (new / "link").replace(link)
    finally:
        _sweep(link)


def _sweep(link: Path) -> None:
    """Remove the environments of this name that the link does not lead to."""
    for folder in link.parent.glob(f".{link.name}.*"):
        if folder.resolve() != link.resolve():
            shutil.rmtree(folder, ignore_errors=True)


def _packages(link: Path) -> Iterator[importlib.metadata.Distribution]:
    """The packages that were asked for, without their dependencies."""
    for package in importlib.metadata.distributions(path=[*map(str, link.glob("lib/*/site-packages"))]):
        if package.read_text("REQUESTED") is not None and package.name not in ("pip", "setuptools"):
            yield package


def _versions(link: Path) -> str:
    return ", ".join(sorted(f"{package.name} {package.version}" for package in _packages(link)))


def _command(link: Path) -> str:
    """The command that the user most likely means."""
    points = (package.entry_points.select(group="console_scripts") for package in _packages(link))
    names = [point.name for some in points for point in some]
    return min(names, key=lambda name: (name != MANIFESTS, name != link.name, name), default=link.name)
