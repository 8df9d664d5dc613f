"""Nodes, health, settings, locks and shared limits, as the API returns them."""

from typing import Any, Literal

import msgspec

NODE_ROLES = ("api", "collect", "store")


class Lock(msgspec.Struct, kw_only=True):
    """A named lock.

    `token`: a fencing token that grows each time the lock is taken. Pass it to the resource that the lock
    protects; the resource should refuse smaller tokens. `expires_in`: seconds, counted from when you *sent*
    the request.
    """

    name: str
    tenant: str
    held: bool
    holder: str | None = None
    token: int | None = None
    expires_in: float = 0.0


class DrainProgress(msgspec.Struct, kw_only=True):
    """How far a node has been emptied.

    `total`: slots that it holds a copy of. `slots`: slots that it still has to hand over. `copies`: copies
    that other nodes do not fully have on disk yet. `running`: jobs that still run. `voting`: locks still
    count the node as a voter. `waits_for`: names of dead nodes that should receive copies. `problem`: why the
    drain cannot continue. `done`: the node can be stopped.
    """

    total: int = 0
    slots: int = 0
    copies: int = 0
    running: int = 0
    voting: bool = False
    waits_for: list[str] = []
    problem: str | None = None
    done: bool = False


class Node(msgspec.Struct, kw_only=True):
    """A member of the mesh.

    `load`: `cpu` (0 to 1), `rss` (bytes), `running`, `queued`, `tasks_per_s`, `records_per_s`, `refused`
    (connections and messages turned away) and `replica_lag_p99` (seconds until another node has a write on
    disk). `slots`: slots that it stewards now. `weight`: its share of the slots, relative to other nodes.
    `reason`: why it is not ready. `draining`: it is being emptied; `drain` says how far, if the node answered.
    """

    id: str
    name: str
    state: str
    region: str
    zone: str
    addresses: dict[str, str]
    load: dict[str, float]
    slots: int
    version: str
    boot: int
    plugins: dict[str, str]
    weight: float = 1.0
    ready: bool = True
    paused: bool = False
    reason: str | None = None
    draining: bool = False
    drain: DrainProgress | None = None
    roles: list[str] = []


class Concern(msgspec.Struct, kw_only=True):
    """Something that needs an operator. `id`: stays the same while it lasts. `since`: when the answering node first saw
    it. `effect`: what it means for the work. `remedy`: what to do. `failing`: tasks cannot continue because of it.
    `tenant`: the owner of the tasks that it is about; null if it is about nodes.
    """

    id: str
    what: str
    effect: str = ""
    remedy: str = ""
    since: str | None = None
    failing: bool = False
    tenant: str | None = None


HealthState = Literal["good", "impaired", "failing"]


class MeshHealth(msgspec.Struct, kw_only=True):
    """The health of the mesh. `impaired`: work continues, but something needs an operator. `failing`: some tasks cannot
    continue. `summary`: the same as a sentence.
    """

    state: HealthState
    summary: str
    concerns: list[Concern] = []


class Diagnosis(msgspec.Struct, kw_only=True):
    """One result of `collect doctor`. `check`: what was looked at, such as "clock"."""

    check: str
    state: Literal["good", "warning", "problem"]
    what: str
    remedy: str = ""


MAX_LAGGING_TASKS = 10


class TaskLag(msgspec.Struct, kw_only=True, order=True):
    """One of the ten scheduled tasks that are most overdue, or else have the oldest data. See the fields of a task."""

    late_s: float
    lag_s: float
    id: str
    name: str


class Cluster(msgspec.Struct, kw_only=True):
    """The mesh as the answering node sees it. `warnings`: the concerns of its health, as sentences.

    `tasks`: how many are in each state. A scheduled task whose last run failed counts as `failed`.
    `tenant`: your token's tenant. If it is set, all numbers cover only this tenant.
    """

    id: str
    node: str
    nodes: list[Node]
    slots: int
    tasks: dict[str, int]
    tasks_per_s: float
    records_per_s: float
    backlog: int
    as_of: str
    warnings: list[str] = []
    health: MeshHealth | None = None
    tenant: str | None = None


class MeshOverview(Cluster, kw_only=True):
    """The mesh and its recent past. `history`: records per second on all nodes together, oldest first, one value every
    `history_step` seconds.
    """

    behind: list[TaskLag] = []
    history: list[float]
    history_step: float


class Health(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Whether a node is healthy or ready, and if not, why."""

    status: str
    reasons: list[str] = []


class MatchCount(msgspec.Struct, kw_only=True):
    """How many tasks a request for all matching tasks applied to."""

    told: int


class Event(msgspec.Struct, kw_only=True, frozen=True):
    """Something that happened in the mesh. `id`: send it as Last-Event-ID to continue.

    `kind` "reset": events may be missing; fetch the current state again.
    """

    id: str
    kind: str
    data: dict[str, Any]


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
