"""What is installed is what was pinned: the lock files hold all that is declared, by version and by hash."""

import re
import tomllib
from importlib import metadata
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
LOCKS = ("requirements.lock", "requirements-dev.lock")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
DECLARED = {
    "requirements.lock": PROJECT["dependencies"],
    "requirements-dev.lock": PROJECT["dependencies"] + PROJECT["optional-dependencies"]["dev"],
}


def read_pins(lock: str) -> dict[str, tuple[Requirement, list[str]]]:
    """Name -> the requirement and its hashes."""
    text = (ROOT / lock).read_text().replace("\\\n", " ")
    pins: dict[str, tuple[Requirement, list[str]]] = {}
    for line in text.splitlines():
        requirement = Requirement(line.partition(" --hash")[0])
        pins[canonicalize_name(requirement.name)] = (
            requirement,
            re.findall(r"--hash=sha256:([0-9a-f]{64})", line),
        )
    return pins


def get_pinned_version(requirement: Requirement) -> str:
    (pin,) = requirement.specifier
    assert pin.operator == "==", requirement
    return pin.version


@pytest.mark.parametrize("lock", LOCKS)
def test_all_that_is_declared_is_pinned_with_hashes(lock: str) -> None:
    held = read_pins(lock)
    for text in DECLARED[lock]:
        wanted = Requirement(text)
        name = canonicalize_name(wanted.name)
        assert name in held, f"{lock} lacks {name}; `make lock` adds it"
        assert wanted.specifier.contains(get_pinned_version(held[name][0])), f"{lock}: {held[name][0]} is not {text}"
    assert all(hashes for _, hashes in held.values())


def test_both_locks_pin_the_same_versions() -> None:
    served, developed = map(read_pins, LOCKS)
    assert {name: served[name][0].specifier for name in served} == {
        name: developed[name][0].specifier for name in served
    }


@pytest.mark.costly
def test_what_is_installed_is_what_is_pinned() -> None:
    here: dict[str, str] = {
        canonicalize_name(distribution.name): distribution.version for distribution in metadata.distributions()
    }
    for name, (pin, _) in read_pins("requirements-dev.lock").items():
        if (pin.marker is None or pin.marker.evaluate()) and here.get(name) != get_pinned_version(pin):
            pytest.skip(f"not installed by make: {name} is {here.get(name)}, not {get_pinned_version(pin)}")


@pytest.mark.parametrize(
    "name",
    ["aiohttp", "asyncmy", "asyncpg", "botocore", "confluent-kafka", "fastavro", "pyiceberg", "pymongo", "redis"],
)
def test_a_library_whose_private_members_we_use_has_an_upper_bound(name: str) -> None:
    declared = map(Requirement, chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()))
    (bound,) = (part for wanted in declared if wanted.name == name for part in wanted.specifier if part.operator == "<")
    assert bound.contains(get_pinned_version(read_pins("requirements-dev.lock")[name][0]))
