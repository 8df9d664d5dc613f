"""What /v1/resources answers."""

from typing import Literal

import msgspec


class ResourceUse(msgspec.Struct, kw_only=True):
    """One limit, and how much of it is used. `setting`: the key that changes it. `node`: where it applies; null for the
    whole mesh. `memory` is in bytes, `rate` in requests a second. `holders`: the clients that hold permits.
    """

    scope: Literal["node", "tenant", "task", "target"]
    name: str
    resource: Literal["shards", "memory", "permits", "rate"]
    used: float
    limit: float
    setting: str
    node: str | None = None
    waiting: int | None = None
    holders: list[str] = []


class Allocation(msgspec.Struct, kw_only=True):
    """A client's permit. `expires_in`: seconds; 0 if the client holds no permit now."""

    key: str
    holder: str
    expires_in: float
