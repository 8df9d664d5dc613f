"""What /v1/config answers."""

from typing import Any

import msgspec


class SettingValue(msgspec.Struct, kw_only=True):
    """`value`: as it was set, or the default. `revision`, `who`, `at`: describe the change; null if the key is not set.
    `until`: when the change is undone. A key that ends with `.*` stands for many keys.
    """

    key: str
    value: Any
    default: Any
    about: str
    revision: int | None = None
    who: str | None = None
    at: str | None = None
    until: str | None = None


class NodeRevision(msgspec.Struct, kw_only=True):
    """`revision`: null if the node does not answer. `in_step`: it has the same values as the node that was asked."""

    name: str
    revision: int | None
    in_step: bool


class SettingList(msgspec.Struct, kw_only=True):
    """All settings, and the revision that each node applies."""

    revision: int
    settings: list[SettingValue]
    nodes: list[NodeRevision]


class SettingChange(msgspec.Struct, kw_only=True):
    """Null stands for a key that is not set. `lost_to`: a revision made concurrently that overrode this change."""

    key: str
    before: Any
    after: Any
    lost_to: str | None = None


class SettingRevision(msgspec.Struct, kw_only=True):
    """One request that changed settings. Two revisions can share a number if their nodes were out of contact."""

    revision: int
    who: str
    node: str
    at: str
    until: str | None
    changes: list[SettingChange]
