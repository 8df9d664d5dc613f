"""Singer and Airbyte connectors that the mesh installs on its nodes."""

from typing import Any, Literal

import msgspec


class ConnectorRelease(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What pip installs.

    `packages`: names with optional versions, such as `tap-github>=1.2`. `pins`: the exact version of each package and
    of each dependency, such as `requests==2.32.3`.
    """

    packages: tuple[str, ...]
    pins: tuple[str, ...] = ()


class ConnectorDetails(msgspec.Struct, frozen=True, kw_only=True):
    """What a connector says about itself.

    `plugin`: `singer`, `airbyte`, or `exec` for any other program. `options`: the JSON Schema of its `config`, if it
    has one. `streams`: empty if it lists them only with a valid `config`.
    """

    plugin: str = "exec"
    role: Literal["source", "sink"] = "source"
    options: dict[str, Any] = {}
    streams: list[str] = []
    runs_manifests: bool = False


class ConnectorStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A connector on one node. `packages`: with versions, without dependencies. `reason`: why it is not ready."""

    name: str
    node: str
    state: Literal["ready", "installing", "failed", "not allowed", "not installed", "no answer"]
    packages: str = ""
    reason: str = ""
