"""Installs a connector with pip, in a virtual environment of its own, and asks it for its options and streams.

An installation builds a new environment, and moves the link `connectors/NAME` only when it is complete. The pins of a
release are constraints for pip, not requirements. So pip installs the allowed packages and their own dependencies, and
a pin cannot add another package.
"""

import asyncio
import contextlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import psutil

from collect_node.platform import find_unsupported
from collect_node.platform.files import lock_file
from collect_node.platform.paths import require_no_case_twin
from collect_node.schema.connectors import ConnectorDetails, ConnectorRelease
from node.execution.host.programs import (
    RECORD_FILE,
    Installation,
    check_release,
    normalize_package,
    read_installation,
    split_requirement,
)
from plugins.bridges.process import INHERITED_VARIABLES, MANIFEST_COMMAND

INSTALL_TIMEOUT = 1200.0
"""Seconds for pip. It may have to compile a package."""
PROBE_TIMEOUT = 60.0
"""Seconds for a connector to describe itself."""
MAX_DETAILS_BYTES = 1 << 20
"""The maximum size of a connector's description, which must fit into a message between nodes."""
_CODE_MANIFEST = """
version: 6.0.0
type: DeclarativeSource
check: {type: CheckStream, stream_names: [a]}
spec: {type: Spec, connection_specification: {type: object}}
streams: [{type: DeclarativeStream, name: a, retriever: {type: CustomRetriever, class_name: this.Retriever}}]
"""
"""A manifest that names Python code. The module `this` prints the Zen of Python when it is imported."""
_PIP_VARIABLES = re.compile(r"PATH|TMPDIR|NETRC|PIP_\w+|XDG_\w+")
_LOGIN = re.compile(r"(?<=://)[^/@\s]+@")


class InstallError(Exception):
    """The connector was not installed. An earlier installation is unchanged."""


class _Outcome(NamedTuple):
    status: int
    output: str
    errors: str


class Installer:
    """Builds and activates the virtual environments of one connector. Hold `lock_environments` meanwhile.

    `link` is the symbolic link to the active environment. `from_mesh` says that the mesh has requested the
    installation, and not the user of this host.
    """

    def __init__(self, link: Path, *, from_mesh: bool, python: str | None = None) -> None:
        self._link = link
        self._from_mesh = from_mesh
        self._python = python or sys.executable

    @contextlib.asynccontextmanager
    async def lock_environments(self) -> AsyncIterator[None]:
        """Wait for other installations of this name. Turns an OSError in the block into an InstallError."""
        if problem := find_unsupported("install connectors"):
            raise InstallError(problem)
        try:
            self._link.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._link.parent.mkdir(exist_ok=True)
            require_no_case_twin(self._link)
            with self._link.with_name(f".lock-{self._link.name}").open("ab") as file:
                while not _try_lock(file.fileno()):
                    await asyncio.sleep(0.2)
                yield
        except OSError as error:
            raise InstallError(f"{error.filename}: {error.strerror}") from None

    async def build_environment(self, release: ConnectorRelease, *, allow_components: bool = False) -> Path:
        """Return a complete virtual environment for the release, which tasks do not use yet. Raises InstallError.

        Args:
            release: The packages to install, and their pinned versions.
            allow_components: Whether the owner of the host lets Airbyte manifests run Python code. A local installation
                records this.

        """
        # The mesh has requested this release. Reuse an environment that an earlier request has built for it.
        if self._from_mesh:
            for folder in self._list_environments():
                with contextlib.suppress(OSError, ValueError):
                    built = read_installation(folder)
                    if built.from_mesh and built.release == release:
                        return folder

        await asyncio.to_thread(self._remove_unused)
        folder = Path(tempfile.mkdtemp(prefix=f".{self._link.name}.", dir=self._link.parent))
        try:
            pins = await self._install_packages(folder, release)
            command, versions = await asyncio.to_thread(self._find_command, folder, release)
            # This command runs Airbyte manifests. Unless the owner allows it, a manifest must not be able to run code.
            if command == MANIFEST_COMMAND and self._from_mesh and not allow_components:
                await _check_code_refused(folder / "bin" / command, versions)
            record = Installation(
                release=ConnectorRelease(packages=release.packages, pins=release.pins or pins),
                command=command,
                versions=versions,
                details=await _describe_connector(folder / "bin" / command),
                from_mesh=self._from_mesh,
                allows_components=allow_components and not self._from_mesh,
            )
            (folder / RECORD_FILE).write_bytes(msgspec.json.encode(record))
        except BaseException:
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
            raise
        return folder

    async def activate_environment(self, folder: Path | None) -> None:
        """Let tasks use this virtual environment, or none, and delete the others unless a program runs in them."""
        if folder is None:
            self._link.unlink(missing_ok=True)
        else:
            (folder / "link").unlink(missing_ok=True)
            (folder / "link").symlink_to(folder.name)
            (folder / "link").replace(self._link)
        await asyncio.to_thread(self._remove_unused)

    def _list_environments(self) -> list[Path]:
        return list(self._link.parent.glob(f".{self._link.name}.*"))

    def _remove_unused(self) -> None:
        for folder in self._list_environments():
            if folder.resolve() != self._link.resolve() and not _is_running(folder):
                (folder / RECORD_FILE).unlink(missing_ok=True)
                read_installation.cache_clear()
                shutil.rmtree(folder, ignore_errors=True)

    async def _install_packages(self, folder: Path, release: ConnectorRelease) -> tuple[str, ...]:
        """Create the virtual environment, install the release, and return `NAME==VERSION` for each added package."""
        packages = release.packages
        variables = dict(os.environ)
        cwd = None
        if self._from_mesh:
            check_release(release)
            packages = tuple("".join(split_requirement(package)) for package in packages)
            variables = _list_harmless_variables()
            cwd = folder

        (folder / "pins.txt").write_text("".join(f"{pin}\n" for pin in release.pins))
        _check_step("venv", await _run_program([self._python, "-m", "venv", folder], variables, cwd, INSTALL_TIMEOUT))
        before = await asyncio.to_thread(_list_pins, folder)

        pip = [
            folder / "bin" / "python",
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "--no-input",
        ]
        command = [*map(str, pip), "--constraint", str(folder / "pins.txt"), *packages]
        _check_step("pip", await _run_program(command, variables, cwd, INSTALL_TIMEOUT))
        return tuple(sorted(await asyncio.to_thread(_list_pins, folder) - before))

    def _find_command(self, folder: Path, release: ConnectorRelease) -> tuple[str, str]:
        """Return the command that the user most likely means, and the versions of the requested packages."""
        packages = _list_requested_packages(folder, release.packages)
        files = (file for package in packages for file in package.files or ())
        names = [file.name for file in files if file.parent.name == "bin" and (folder / "bin" / file.name).exists()]
        names += (point.name for package in packages for point in package.entry_points.select(group="console_scripts"))
        if not names and self._from_mesh:
            raise InstallError("the package has no command, so it is not a connector")

        def rank_command(name: str) -> tuple[bool, bool, bool, str]:
            is_connector = name.startswith(("tap-", "target-", "source-"))
            return name != MANIFEST_COMMAND, name != self._link.name, not is_connector, name

        return min(names, key=rank_command, default=self._link.name), format_versions(folder, release.packages)


def _try_lock(descriptor: int) -> bool:
    try:
        lock_file(descriptor, waits=False)
    except BlockingIOError:
        return False
    return True


def _is_running(environment: Path) -> bool:
    commands = (process.info["cmdline"] or () for process in psutil.process_iter(["cmdline"]))
    return any(f"/{environment.name}/" in word for command in commands for word in command[:3])


def _list_harmless_variables() -> dict[str, str]:
    """Return the variables for pip and the code that it runs. The node's other variables may hold secrets."""
    names = (name for name in os.environ if INHERITED_VARIABLES.fullmatch(name) or _PIP_VARIABLES.fullmatch(name))
    return {name: os.environ[name] for name in names}


async def _run_program(
    command: Sequence[str | Path], variables: Mapping[str, str], cwd: Path | None, seconds: float
) -> _Outcome:
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        process = psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=variables, cwd=cwd)
        try:
            async with asyncio.timeout(seconds):
                while process.poll() is None:
                    await asyncio.sleep(0.05)
        except TimeoutError:
            return _Outcome(1, "", f"ERROR: it did not end within {seconds:g} s")
        finally:
            if process.poll() is None:
                with contextlib.suppress(psutil.Error):
                    for each in (*process.children(recursive=True), process):
                        each.kill()
                    process.wait(1)
        output.seek(0)
        errors.seek(0)
        return _Outcome(
            process.returncode, *(file.read(32 << 20).decode(errors="replace") for file in (output, errors))
        )


def _check_step(step: str, outcome: _Outcome) -> None:
    if outcome.status:
        lines = [line.strip() for line in (outcome.errors or outcome.output).splitlines() if line.strip()]
        causes = [line for line in lines if line.lower().startswith("error")] or lines
        raise InstallError(f"{step} has failed: " + _LOGIN.sub("", "; ".join(line[:300] for line in causes[-3:])))


def _list_packages(environment: Path) -> Iterator[importlib.metadata.Distribution]:
    return iter(importlib.metadata.distributions(path=list(map(str, environment.glob("lib/*/site-packages")))))


def _list_pins(environment: Path) -> set[str]:
    return {f"{normalize_package(package.name)}=={package.version}" for package in _list_packages(environment)}


def _list_requested_packages(environment: Path, requirements: Sequence[str]) -> list[importlib.metadata.Distribution]:
    """List the installed packages that were requested, as opposed to their dependencies.

    pip marks them as REQUESTED, except after `setup.py install`, so their names are compared too.
    """
    names = {normalize_package(re.split(r"[^\w.-]", requirement)[0]) for requirement in requirements}
    packages = (package for package in _list_packages(environment) if package.name not in ("pip", "setuptools"))
    return [
        package
        for package in packages
        if package.read_text("REQUESTED") is not None or normalize_package(package.name) in names
    ]


def format_versions(environment: Path, requirements: Sequence[str] = ()) -> str:
    """Format the packages that the user asked for, without their dependencies."""
    packages = _list_requested_packages(environment, [*requirements, environment.name])
    return ", ".join(sorted(f"{package.name} {package.version}" for package in packages))


# ---- what a connector says about itself


async def _check_code_refused(file: Path, versions: str) -> None:
    """Raise InstallError if the installed airbyte-cdk runs Python code that a manifest names, as older releases do."""
    arguments = ("discover", "--config", "config.json", "--manifest-path", "manifest.yaml")
    outcome = await _probe_connector(file, *arguments, seconds=INSTALL_TIMEOUT)
    if "Zen of Python" in outcome.output + outcome.errors:
        raise InstallError(
            f"{versions} runs any Python code that a manifest names; install a newer version, or set "
            "allow_components = true in [exec] of node.toml"
        )


async def _describe_connector(file: Path) -> ConnectorDetails:
    if file.name == MANIFEST_COMMAND:
        return ConnectorDetails(plugin="airbyte", runs_manifests=True)
    if not await asyncio.to_thread(file.exists):
        return ConnectorDetails()
    is_singer = file.name.startswith(("tap-", "target-"))
    details = (None if is_singer else await _describe_airbyte(file)) or await _describe_singer(file)
    if not (is_singer or details.options or details.streams):
        return ConnectorDetails()
    if len(msgspec.json.encode(details)) > MAX_DETAILS_BYTES:
        return ConnectorDetails(plugin=details.plugin, role=details.role)
    return details


async def _describe_airbyte(file: Path) -> ConnectorDetails | None:
    outcome = await _probe_connector(file, "spec")
    for message in _parse_objects(outcome.output):
        match message:
            case {"type": "SPEC", "spec": {"connectionSpecification": dict(options)}}:
                catalog = await _probe_connector(file, "discover", "--config", "config.json")
                return ConnectorDetails(plugin="airbyte", options=options, streams=_parse_streams(catalog))
    if file.name.startswith("source-") and outcome.status:
        last = (outcome.errors.strip() or outcome.output.strip()).rpartition("\n")[2]
        raise InstallError(f"`{file.name} spec` has failed: {last[:500]}; choose other versions with --package")
    return None


async def _describe_singer(file: Path) -> ConnectorDetails:
    """Ask a Singer tap or target for its options and streams.

    Meltano's SDK has `--about`. A tap on singer-python names its required options if they are missing.
    """
    about = await _probe_connector(file, "--about", "--format", "json")
    schemas = (message.get("settings") for message in _parse_objects(about.output))
    options = next((schema for schema in schemas if isinstance(schema, dict)), {})
    if file.name.startswith("target-"):
        return ConnectorDetails(plugin="singer", role="sink", options=options)
    catalog = await _probe_connector(file, "--config", "config.json", "--discover")
    if options and catalog.status:
        catalog = await _probe_connector(file, "--discover")
    if not options and (missing := re.search(r"Config is missing required keys: \[(.*)\]", catalog.errors)):
        options = {"required": re.findall(r"'([^']+)'", missing[1])}
    return ConnectorDetails(plugin="singer", options=options, streams=_parse_streams(catalog))


async def _probe_connector(file: Path, *arguments: str, seconds: float = PROBE_TIMEOUT) -> _Outcome:
    """Run the connector with an empty configuration. Raises InstallError if it cannot even be imported."""
    with tempfile.TemporaryDirectory(prefix="collect-") as folder:
        Path(folder, "config.json").write_text("{}")  # noqa: ASYNC240 -- two bytes
        Path(folder, "manifest.yaml").write_text(_CODE_MANIFEST)  # noqa: ASYNC240 -- a few lines
        outcome = await _run_program([file, *arguments], _list_harmless_variables(), Path(folder), seconds)
    last = outcome.errors.strip().rpartition("\n")[2]
    if outcome.status and last.startswith(("ModuleNotFoundError", "ImportError", "SyntaxError")):
        remedy = "add --package 'setuptools<81'" if "pkg_resources" in last else "add what it lacks with --package"
        raise InstallError(f"{file.name} cannot start: {last[:300]}; {remedy}, or choose another version")
    return outcome


def _parse_objects(output: str) -> Iterator[dict[str, Any]]:
    """Yield the JSON object that fills the output, or those that fill its lines."""
    for text in (output[output.find("{") :], *output.splitlines()):
        with contextlib.suppress(msgspec.MsgspecError, RecursionError):
            if text.startswith("{"):
                yield msgspec.json.decode(text, type=dict[str, Any])


def _parse_streams(outcome: _Outcome) -> list[str]:
    for message in _parse_objects(outcome.output):
        match message:
            case {"streams": list(entries)} | {"catalog": {"streams": list(entries)}}:
                tables = (entry for entry in entries if isinstance(entry, dict))
                return [str(table.get("tap_stream_id") or table.get("name") or table.get("stream")) for table in tables]
    return []
