"""Decides which programs tasks may run on this node: those in `[exec.programs]`, and the installed connectors.

`connectors/NAME` in the data directory is a link to a virtual environment. It is read at each lookup, so the node and
its workers see an installation without a restart.
"""

import contextlib
import fnmatch
import functools
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from collect_node._plugin.context import Program
from collect_node._plugin.functions import InvalidFunction
from collect_node.schema.connectors import ConnectorDetails, ConnectorRelease, ConnectorStatus
from node.execution.host.code_store import CodeStore
from node.spec.effective import COMPONENTS_SUFFIX
from node.spec.functions import format_offer
from node.spec.problems import InvalidSpec
from plugins.transforms.function_code import find_digest

if TYPE_CHECKING:
    from node.config.config import Config
    from node.spec.check import CheckedSpec

RECORD_FILE = "connector.json"
MAX_PACKAGES = 20
MAX_PINS = 500
_NAME = r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,98}[A-Za-z0-9])?"
_VERSION = r"[0-9][A-Za-z0-9.!+*_-]{0,63}"
_BOUND = rf"(?:[=!~<>]=|[<>]){_VERSION}"
_REQUIREMENT = re.compile(rf"({_NAME})((?:\[{_NAME}(?:,{_NAME}){{0,9}}\])?(?:{_BOUND}(?:,{_BOUND}){{0,4}})?)")
_PIN = re.compile(rf"{_NAME}=={_VERSION.replace('*', '')}")
_ARCHIVE = re.compile(r"\.(whl|zip|tar|t[gblx]z|gz|bz2|xz|lz|lzma)(\[|$)", re.IGNORECASE)
REQUIREMENT_SCHEMA, PIN_SCHEMA = (
    {"pattern": rf"^(?!.*{_ARCHIVE.pattern}){form.pattern}$"} for form in (_REQUIREMENT, _PIN)
)
"""Describe in OpenAPI what `check_release` accepts."""


class Installation(msgspec.Struct, frozen=True, kw_only=True):
    """The record of an installed connector, which is stored as `RECORD_FILE` in its environment and never changes.

    Attributes:
        from_mesh: Whether the mesh has requested it, so that `exec.packages` must allow it. Otherwise the node's user
            has installed it, and has thereby allowed it.

    """

    release: ConnectorRelease
    command: str
    versions: str
    details: ConnectorDetails
    from_mesh: bool
    allows_components: bool = False


def normalize_package(name: str) -> str:
    """Return the name of a package as PEP 503 compares it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def split_requirement(text: str) -> tuple[str, str]:
    """Return the normalized name, and the extras and versions. Raises ValueError for a URL, a path or a pip option."""
    match = _REQUIREMENT.fullmatch(text)
    if match is None or _ARCHIVE.search(text):
        raise ValueError(f"{text[:100]!r} is not a package name with an optional version, such as tap-github==1.2.0")
    return normalize_package(match[1]), match[2]


def check_release(release: ConnectorRelease) -> None:
    """Raise ValueError unless the release consists of names and versions only."""
    if not 0 < len(release.packages) <= MAX_PACKAGES or len(release.pins) > MAX_PINS:
        raise ValueError(f"a connector has 1 to {MAX_PACKAGES} packages and at most {MAX_PINS} pins")
    for text in (*release.packages, *release.pins):
        split_requirement(text)
    if loose := [pin for pin in release.pins if not _PIN.fullmatch(pin)]:
        raise ValueError(f"the pin {loose[0]!r} is not of the form NAME==VERSION")


def check_pinned_release(release: ConnectorRelease) -> None:
    """Raise ValueError unless the release is valid and has pins, as it must to be stored in the mesh's settings.

    Without pins, each node would choose its own versions.
    """
    check_release(release)
    if not release.pins:
        raise ValueError("pins is empty; `collect connectors install` finds and stores them")


class ProgramRules(msgspec.Struct, frozen=True):
    """The rules for the programs that tasks may run: `[exec]` of node.toml, and the `folder` of the connectors."""

    folder: str = ""
    commands: dict[str, tuple[str, ...]] = {}
    packages: tuple[str, ...] = ()
    allow_components: bool = False
    functions: dict[str, str] = {}
    code_folder: str = ""


NO_PROGRAMS = ProgramRules()


class Programs(Mapping[str, Program]):
    """The allowed programs, by name."""

    def __init__(self, rules: ProgramRules) -> None:
        self.rules = rules
        self.folder = Path(rules.folder)
        self.code = CodeStore(rules.code_folder)

    def __getitem__(self, name: str) -> Program:
        command = self.rules.commands.get(name)
        installed = self.find_installation(name)
        if installed and installed.from_mesh and self.list_refused_packages(installed.release):
            installed = None

        if command is None:
            if installed is None:
                raise KeyError(name)
            command = (str(self.folder / name / "bin" / installed.command),)
        components = self.rules.allow_components or bool(installed and installed.allows_components)
        return Program(command, str(self.folder / name / "bin"), components)

    def __iter__(self) -> Iterator[str]:
        return (name for name in dict.fromkeys([*self.rules.commands, *self.list_environments()]) if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def list_environments(self) -> list[str]:
        with contextlib.suppress(OSError):
            if self.rules.folder:
                return sorted(link.name for link in self.folder.iterdir() if not link.name.startswith("."))
        return []

    def find_installation(self, name: str) -> Installation | None:
        with contextlib.suppress(OSError, ValueError):
            if self.rules.folder and "/" not in name:
                return read_installation(self.folder / (self.folder / name).readlink())
        return None

    def list_refused_packages(self, release: ConnectorRelease) -> list[str]:
        """List the packages of a checked release that `exec.packages` does not allow."""
        patterns = list(map(normalize_package, self.rules.packages))
        names = (split_requirement(package)[0] for package in release.packages)
        return [name for name in names if not any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)]

    def find_executables(self) -> dict[str, str]:
        """Map the name of each allowed and installed program to its file."""
        files = {}
        for name in self:
            program = self.get(name)
            if program and (file := _find_executable(program)):
                files[name] = file
        return files

    def describe_status(self, name: str, node: str) -> ConnectorStatus:
        installed = self.find_installation(name)
        versions = installed.versions if installed else ""
        if name in self.find_executables():
            return ConnectorStatus(name=name, node=node, state="ready", packages=versions)
        state: Literal["not installed", "not allowed"] = "not installed" if name in self else "not allowed"
        return ConnectorStatus(name=name, node=node, state=state, packages=versions)

    def list_offers(self) -> frozenset[str]:
        """List the names with which this node tells the mesh what it can run.

        They cover its programs, as `get_program_name` names them, its uploaded code, and its Python functions with the
        digests of their code.
        """
        names = self.find_executables()
        with_components = (name for name in names if (program := self.get(name)) and program.allows_components)
        offers = [*names, *(name + COMPONENTS_SUFFIX for name in with_components), *self.code.list_offers()]
        for function, folder in self.rules.functions.items():
            with contextlib.suppress(InvalidFunction):
                offers.append(format_offer(function, find_digest(function, folder)))
        return frozenset(offers)


@functools.lru_cache(maxsize=256)
def read_installation(environment: Path) -> Installation:
    """Read the record of an environment. Raises OSError or ValueError if it is incomplete or from an older version."""
    try:
        return msgspec.json.decode((environment / RECORD_FILE).read_bytes(), type=Installation)
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from None


def check_local_configs(tasks: "list[CheckedSpec]", programs: Programs) -> "list[CheckedSpec]":
    """Check the `config` of connectors as a submit does, for a command without a mesh.

    Returns `tasks` unchanged, or raises InvalidSpec.
    """
    for task in tasks:
        if any("program" in table for table in (task.spec.source, *task.spec.sink)):
            from node.spec.connector_config import check_connector_config, list_connector_tables

            for pointer, table in list_connector_tables(task.spec):
                installed = programs.find_installation(table["program"])
                if problems := check_connector_config(table, installed.details if installed else None, pointer):
                    raise InvalidSpec(problems)
    return tasks


def list_programs(config: "Config") -> Programs:
    folder = config.node.data_dir / "connectors"
    section = config.exec
    code_folder = str(config.node.data_dir / "code") if section.accept_code else ""
    rules = ProgramRules(
        str(folder), section.programs, section.packages, section.allow_components, section.functions, code_folder
    )
    return Programs(rules)


def _find_executable(program: Program) -> str | None:
    from plugins.bridges.process import build_search_path  # most copies have no program, and start faster without it

    return shutil.which(program.command[0], path=build_search_path(program))
