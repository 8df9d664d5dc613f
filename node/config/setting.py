"""Declares a setting of the whole mesh, and checks a value for it. Settings change while nodes run."""

import dataclasses
import functools
import ipaddress
import re
from collections.abc import Callable
from typing import Any, Generic, TypeVar, cast

import msgspec

from collect_node.schema.access import TenantPolicy
from node.spec import units
from node.spec.check import convert_value, is_struct, walk_type
from node.spec.problems import MASK, SpecProblems, escape_pointer
from node.spec.tenant_grants import owns_secret

T_co = TypeVar("T_co", covariant=True)

WILDCARD_PART = re.compile(r"[A-Za-z0-9._:@-]{1,128}")
"""What may stand for the * of a key."""
AMOUNT_PARSERS = {"duration": units.parse_duration, "size": units.parse_size, "rate": units.parse_rate}
"""The title of a type in `collect_node.schema` -> the parser for its text."""


class InvalidField(ValueError):
    """The `check` of a setting refuses one field of a value. A form shows the message beside that field."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


@dataclasses.dataclass(frozen=True, kw_only=True)
class SecretField:
    """A field of a setting that not even admins can read. `sent_to`: the field with the address that receives it."""

    name: str
    sent_to: str

    def mask_value(self, value: Any) -> Any:
        has_secret = isinstance(value, dict) and value.get(self.name)
        return value | {self.name: MASK} if has_secret else value

    def restore_value(self, given: Any, current: Any) -> Any:
        """Replace the mask by the secret of the `current` struct, unless it would then go to another address."""
        is_masked = isinstance(given, dict) and given.get(self.name) == MASK
        secret = getattr(current, self.name, "")
        if is_masked and secret and given.get(self.sent_to) == getattr(current, self.sent_to):
            return given | {self.name: secret}
        return given


@dataclasses.dataclass(frozen=True, eq=False)
class Setting(Generic[T_co]):
    """A `key` that ends with ".*" stands for many keys, such as one for each rate key.

    `shape`: the msgspec type of a value. Values that depend on each other belong in one struct, because the two sides
    of a network partition may each change one key. `check`: raises ValueError for a wrong value. `private`: only admins
    see the value. `has_credentials`: any field may hold one, so a conflict shows no value.
    `title`: its name on the web page. `drop_tenant`: takes the part that replaces the *, a value and a
    tenant that is being deleted, and returns the value without what concerns that tenant, or None to unset the key.
    """

    key: str
    shape: Any
    default: T_co
    about: str
    check: Callable[[Any], object] | None = None
    private: bool = False
    has_credentials: bool = False
    secret: SecretField | None = None
    title: str = ""
    drop_tenant: Callable[[str, Any, str], Any] | None = None

    @functools.cached_property
    def prefix(self) -> str:
        return self.key.removesuffix("*")

    def matches_key(self, key: str) -> bool:
        if self.prefix == self.key:
            return key == self.key
        return key.startswith(self.prefix) and WILDCARD_PART.fullmatch(key.removeprefix(self.prefix)) is not None

    def parse_value(self, key: str, given: Any, problems: SpecProblems) -> T_co:
        """Convert a JSON value to the setting's type. If it is invalid, report the problems and return the default."""
        pointer = f"/{escape_pointer(key)}"
        errors_before = len(problems.items)
        plain = _parse_amounts(self.shape, given, pointer, problems)
        try:
            if len(problems.items) == errors_before:
                _, value = convert_value(self.shape, plain, pointer, problems)
            if len(problems.items) == errors_before and self.check is not None:
                self.check(value)
        except InvalidField as error:
            problems.add(f"{pointer}/{error.field}", str(error))
        except ValueError as error:
            problems.add(pointer, str(error), value=given)
        return cast("T_co", value) if len(problems.items) == errors_before else self.default


def _parse_amounts(shape: Any, value: Any, pointer: str, problems: SpecProblems) -> Any:
    """Replace each duration, size and rate in the value by a number."""
    for part in walk_type(shape):
        if is_struct(part) and isinstance(value, dict):
            shapes = {field.encode_name: field.type for field in msgspec.structs.fields(part)}
            return {
                name: _parse_amounts(shapes.get(name), inner, f"{pointer}/{escape_pointer(name)}", problems)
                for name, inner in value.items()
            }
        if isinstance(part, msgspec.Meta) and part.title in AMOUNT_PARSERS and isinstance(value, str | int | float):
            try:
                return AMOUNT_PARSERS[part.title](value)
            except ValueError as error:
                problems.add(pointer, str(error), value=value)
    return value


def drop_named_value(name: str, value: Any, tenant: str) -> Any:
    """`Setting.drop_tenant` for keys that end with TENANT or TENANT:NAME."""
    return None if name.partition(":")[0] == tenant else value


def drop_qualified_value(name: str, value: Any, tenant: str) -> Any:
    """`Setting.drop_tenant` for keys that end with TENANT:NAME. A NAME alone belongs to the tenant `default`."""
    return None if name.startswith(f"{tenant}:") else value


def _drop_secret_grants(_name: str, policy: TenantPolicy, tenant: str) -> TenantPolicy:
    """Withdraw the grants of the tenant's secrets, which would otherwise cover those of the next tenant."""
    return msgspec.structs.replace(
        policy, secrets=tuple(name for name in policy.secrets if not owns_secret(tenant, name))
    )


def _check_tenant_policy(policy: TenantPolicy) -> None:
    if "default" in policy.roots:
        raise InvalidField("roots", "'default' holds the folders of all tenants; declare another root in node.toml")
    for network in policy.networks:
        try:
            ipaddress.ip_network(network)
        except ValueError:
            raise InvalidField("networks", f"{network[:64]!r} is not a network; write it as 10.1.0.0/16") from None


class TenantPause(msgspec.Struct, frozen=True, kw_only=True):
    """`by`: who paused the tenant. `each_task`: the pause is also stored in each of its tasks."""

    by: str = ""
    each_task: bool = False


TENANTS: Setting[TenantPolicy | None] = Setting(
    "tenants.*",
    TenantPolicy,
    None,
    "The weight, quotas and grants of a tenant. Change them with `collect tenant set`.",
    check=_check_tenant_policy,
    title="Tenant",
    drop_tenant=_drop_secret_grants,
)
"""Each tenant is a setting, so its changes have a history and merge like any other."""
TENANT_EPOCHS: Setting[int] = Setting(
    "deleted_tenants.*",
    int,
    0,
    "When a tenant of this name was last deleted, in milliseconds since 1970. Only `collect tenant delete` sets it.",
    title="Deleted tenant",
)
"""The epoch of a tenant's name. See `node.services.tenants.deletion`."""
PAUSED_TENANTS: Setting[TenantPause | None] = Setting(
    "paused_tenants.*",
    TenantPause,
    None,
    "Set while a tenant is paused. Change it with `collect tenant pause` and `resume`.",
    title="Paused tenant",
    drop_tenant=drop_named_value,
)
"""Not a field of `TenantPolicy`, because the tenant `default` has no policy and can be paused too."""
