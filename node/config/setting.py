"""Declares a setting of the whole mesh, and checks a value for it. Settings change while nodes run."""

import dataclasses
import ipaddress
import re
from collections.abc import Callable
from typing import Any, Generic, TypeVar, cast

import msgspec

from collect_node.schema.access import TenantPolicy
from node.spec import units
from node.spec.check import convert_value, is_struct, type_parts
from node.spec.problems import Problems, escape

T_co = TypeVar("T_co", covariant=True)

MEMBER = re.compile(r"[A-Za-z0-9._:@-]{1,128}")
"""What may stand for the * of a key."""
AMOUNTS = {"duration": units.duration, "size": units.size, "rate": units.rate}
"""The title of a type in `collect_node.schema` -> the parser for its text."""


@dataclasses.dataclass(frozen=True, eq=False)
class Setting(Generic[T_co]):
    """A `key` that ends with ".*" stands for many keys, such as one for each target.

    `shape`: the msgspec type of a value. Values that depend on each other belong in one struct, because the two sides
    of a network partition may each change one key. `check`: raises ValueError for a wrong value. `private`: only admins
    see the value.
    """

    key: str
    shape: Any
    default: T_co
    about: str
    check: Callable[[Any], object] | None = None
    private: bool = False

    @property
    def prefix(self) -> str:
        return self.key.removesuffix("*")

    def covers(self, key: str) -> bool:
        if self.prefix == self.key:
            return key == self.key
        return key.startswith(self.prefix) and MEMBER.fullmatch(key.removeprefix(self.prefix)) is not None

    def read(self, key: str, given: Any, problems: Problems) -> T_co:
        """Convert a JSON value to the setting's type. If it is invalid, report the problems and return the default."""
        pointer, known = f"/{escape(key)}", len(problems.items)
        plain = _with_numbers(self.shape, given, pointer, problems)
        try:
            if len(problems.items) == known:
                _, value = convert_value(self.shape, plain, pointer, problems)
            if len(problems.items) == known and self.check is not None:
                self.check(value)
        except ValueError as error:
            problems.add(pointer, str(error), value=given)
        return cast("T_co", value) if len(problems.items) == known else self.default


def _with_numbers(shape: Any, value: Any, pointer: str, problems: Problems) -> Any:
    """The value with a number for each duration, size and rate."""
    for part in type_parts(shape):
        if is_struct(part) and isinstance(value, dict):
            shapes = {field.encode_name: field.type for field in msgspec.structs.fields(part)}
            return {
                name: _with_numbers(shapes.get(name), inner, f"{pointer}/{escape(name)}", problems)
                for name, inner in value.items()
            }
        if isinstance(part, msgspec.Meta) and part.title in AMOUNTS and isinstance(value, str | int | float):
            try:
                return AMOUNTS[part.title](value)
            except ValueError as error:
                problems.add(pointer, str(error), value=value)
    return value


def _check_policy(policy: TenantPolicy) -> None:
    if "default" in policy.roots:
        raise ValueError("roots: 'default' holds the folders of all tenants; declare another root in node.toml")
    for network in policy.networks:
        try:
            ipaddress.ip_network(network)
        except ValueError:
            raise ValueError(f"networks: {network[:64]!r} is not a network; write it as 10.1.0.0/16") from None


TENANTS: Setting[TenantPolicy | None] = Setting(
    "tenants.*",
    TenantPolicy,
    None,
    "What a tenant may use. `collect tenant` changes it.",
    check=_check_policy,
)
"""Each tenant is a setting, so its changes have a history and merge like any other."""
