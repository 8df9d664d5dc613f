"""Nodes, health, settings, locks and shared limits, as the API returns them."""

from typing import Any, Literal

import msgspec

from collect_node.schema.alerts import AlertGroup

NODE_ROLES = ("api", "collect", "store")
NODE_COLOURS = 6
"""The number of colours that tell nodes apart. `Node.colour` is below it."""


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
    """How far a node has been emptied. A slot is one partition of the mesh's tasks.

    - `total`: the slots of which the node has a copy.
    - `slots`: the slots that it still manages and must hand over.
    - `copies`: its copies that other nodes do not have completely on disk yet.
    - `running`: the jobs that still run on it.
    - `voting`: it still counts towards the majority for locks.
    - `waits_for`: the names of dead nodes that should receive copies.
    - `waits_for_regions`: the regions that should receive copies, and cannot be reached.
    - `problem`: why the drain cannot continue.
    - `done`: other nodes have all its state. Tasks may still need its files or secrets; see `NodeDependents`.
    """

    total: int = 0
    slots: int = 0
    copies: int = 0
    running: int = 0
    voting: bool = False
    waits_for: list[str] = []
    waits_for_regions: list[str] = []
    problem: str | None = None
    done: bool = False


class DependentTask(msgspec.Struct, kw_only=True):
    """A task that only one node can run. `needs`: why, as in "the path out" or "the secret token".

    `label`: as in `Task`.
    """

    id: str
    name: str | None
    tenant: str
    needs: list[str]
    label: str = ""


class NodeDependents(msgspec.Struct, kw_only=True):
    """The tasks that wait while a node is drained or stopped. `partial`: not all tasks could be checked."""

    tasks: list[DependentTask]
    partial: bool = False


class Node(msgspec.Struct, kw_only=True):
    """A member of the mesh.

    - `load`: `cpu` (0 to 1, of all CPUs), `rss` (bytes), `running`, `queued`, `tasks_per_s` and `records_per_s` (of the
      tasks that it manages), `written_per_s` (rows that it copies itself), `refused` (rejected connections and
      messages) and `replica_lag_p99` (seconds until another node has a write on disk). `cpu` and `rss` include its
      workers. `disk_free` and `disk_total` are bytes on the disk of its data directory. `failed_jobs` counts the
      attempts that have failed on it in the last hour, since its start. `failed_per_s` is the part of `tasks_per_s`
      that has failed. The load is empty if the node has not answered.
    - `slots`, `weight`: how many partitions of the tasks it manages now, and its share relative to other nodes.
    - `reason`: why it is not ready.
    - `draining`, `drain`: whether it is being emptied, and its progress if the node answered.
    - `since`: when it got its `state`, or null if that was before the answering node knew it.
    - `colour`: the number of its colour on the web page and in `collect top`. It stays the same when others join.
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
    since: str | None = None
    colour: int | None = None


class Region(msgspec.Struct, kw_only=True):
    """A region, as the answering node sees it.

    - `state`: "unreachable" if none of its nodes answers. It may then be down, or only cut off.
    - `nodes`, `live_nodes`: how many members it has, and how many of them answer.
    - `since`: when it became unreachable, or when the answering node started if that is later. It is null while other
      nodes may still reach the region. The time to a takeover does not run then.
    - `lag_s`: the seconds for which its changes may be missing on the answering node, or null if that is unknown.
    - `takeover_in_s`: the seconds until other regions run its tasks, or 0 if they do. It is null if the region is
      reachable, or if the answering node reaches too few regions to take over.
    """

    name: str
    state: Literal["reachable", "unreachable"]
    nodes: int
    live_nodes: int
    since: str | None = None
    lag_s: float | None = None
    takeover_in_s: float | None = None


ConflictKind = Literal["task", "command", "name", "setting", "tenant", "connection", "secret", "token"]


class ConflictChange(msgspec.Struct, frozen=True, kw_only=True):
    """One of two changes that were made without knowledge of each other.

    - `action`: what was done, as a phrase such as "set weight" or "deleted the secret".
    - `value`: the new value, or null if there is none or you may not read it.
    - `who`, `node`, `region`, `at`: by whom, where and when. The first three are empty if they are unknown.
    """

    action: str
    value: Any = None
    who: str = ""
    node: str = ""
    region: str = ""
    at: str


class Conflict(msgspec.Struct, frozen=True, kw_only=True):
    """A change that has lost against a concurrent one. The mesh has decided it, so nobody has to resolve it.

    - `kind`, `name`, `tenant`: the object that both changed. `tenant` is null if it belongs to the whole mesh.
    - `summary`: all of this as one sentence.
    - `remedy`: a command to consider, or empty. A conflict of the kind "token" has one: `lost` has created a token with
      one that `kept` had revoked, and the new token stays valid until you revoke it too.
    - `found_at`: when the two changes met. The conflict is listed for 30 days from then, unless it is dismissed.
    - `may_dismiss`: whether your token may dismiss it.
    """

    id: str
    kind: ConflictKind
    name: str
    tenant: str | None = None
    summary: str
    kept: ConflictChange
    lost: ConflictChange
    remedy: str = ""
    found_at: str
    may_dismiss: bool = False


MAX_CLUSTER_CONFLICTS = 50
CONFLICTS = "conflicts"
"""The `id` and the `code` of the concern that gives their number."""


class Concern(msgspec.Struct, kw_only=True):
    """A problem that needs an operator. Its `id` stays the same while it lasts.

    - `what`, `effect`, `remedy`: what is wrong, how it affects the work, and what to do.
    - `since`: when the answering node first saw it.
    - `failing`: some tasks cannot continue because of it.
    - `tenant`: the owner of the affected tasks, or null if it is about nodes.
    - `code`: a stable word for the cause, such as "no-node", if it has one.
    """

    id: str
    what: str
    effect: str = ""
    remedy: str = ""
    since: str | None = None
    failing: bool = False
    tenant: str | None = None
    code: str = ""


HealthState = Literal["good", "impaired", "failing"]


class MeshHealth(msgspec.Struct, kw_only=True):
    """The health of the mesh, as a `state` and as a sentence in `summary`.

    "impaired" means that work continues but needs an operator. "failing" means that some tasks cannot continue.
    """

    state: HealthState
    summary: str
    concerns: list[Concern] = []


class Diagnosis(msgspec.Struct, kw_only=True):
    """One result of `collect doctor`. `check` names the subject, such as "clock", and `what` is the finding."""

    check: str
    state: Literal["good", "warning", "problem"]
    what: str
    remedy: str = ""


MAX_LAGGING_TASKS = 10


class TaskLag(msgspec.Struct, kw_only=True, order=True):
    """A scheduled task that is among the ten furthest behind. `late_s` and `lag_s` are those of `Task`."""

    late_s: float
    lag_s: float
    id: str
    name: str


VerdictTone = Literal["good", "idle", "paused", "warning", "failed"]


class DataCheck(msgspec.Struct, kw_only=True):
    """One check of the data, and the number of `tasks` that fail it. `problems` are ids of those in the overview."""

    id: str
    title: str
    tone: VerdictTone
    tasks: int
    problems: list[str] = []


class DataVerdict(msgspec.Struct):
    """Whether the data is complete and fresh: in a `label` of a few words, and in a `headline` with its `detail`.

    - `checks`: all checks, the most serious first.
    - `compared_tasks`: the tasks whose last comparison of all rows found the copy equal to its source.
    - `fresh_tasks`: the tasks that keep to their schedule, or follow a log within the allowed lag.
    """

    tone: VerdictTone
    label: str
    headline: str
    detail: str
    checks: list[DataCheck] = []
    compared_tasks: int = 0
    fresh_tasks: int = 0


class Cluster(msgspec.Struct, kw_only=True):
    """The mesh as the answering `node` sees it.

    - `tasks`: the number of tasks in each state. A scheduled task whose last run failed counts as failed.
    - `complete`: false if a node has not answered or a slot has no steward, so that `tasks` may be too low.
    - `warnings`: the concerns of `health`, as sentences.
    - `tenant`: the tenant of your token. If it is set, all numbers cover only this tenant.
    - `sites`: the number of sites, in any state.
    - `verdict`: whether the data is complete and fresh.
    - `hints`: what this node notices on its network, such as other meshes. They do not affect `health`.
    - `regions`: all regions by name, including those that cannot be reached.
    - `conflicts`, `conflict_count`: the newest 50 of `/v1/conflicts`, and the number of all.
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
    complete: bool = True
    warnings: list[str] = []
    health: MeshHealth | None = None
    tenant: str | None = None
    sites: int = 0
    verdict: DataVerdict | None = None
    hints: list[Concern] = []
    regions: list[Region] = []
    conflicts: list[Conflict] = []
    conflict_count: int = 0


class MeshOverview(Cluster, kw_only=True):
    """The mesh and its recent past. `history`: rows per second on all nodes together, oldest first, one value every
    `history_step` seconds.

    - `who`, `role`: the name and the role of your token.
    - `problems`: what the latest scan of all tasks has found, by cause. Besides the causes of alerts, it has
      those that raise none: the rules "stopped" (tables), "warning" (of the last run), and "diff" for a requested
      comparison.
    - `scanned`: every live node has scanned its tasks and has answered, so `problems` is complete.
    """

    behind: list[TaskLag] = []
    history: list[float]
    history_step: float
    who: str | None = None
    role: str | None = None
    problems: list[AlertGroup] = []
    scanned: bool = False


class History(msgspec.Struct, kw_only=True):
    """Rates per second, one for every `step` seconds from `start` on.

    - `regions`: region -> series -> values. The series are records, bytes, dead_letters, runs and failed_runs.
    - `nodes`: node id -> the rows that this node has written itself. It is filled only on request.
    - `missing`: names of the nodes that did not answer.
    """

    start: str
    step: int
    regions: dict[str, dict[str, list[float]]]
    missing: list[str]
    nodes: dict[str, list[float]] = {}


MAX_TASK_EXAMPLES = 8


class WorkShare(msgspec.Struct):
    """Some `slots`, which are the partitions of all tasks, with the number of unfinished or scheduled `tasks` in them.

    `examples` names up to eight of those tasks.
    """

    slots: int = 0
    tasks: int = 0
    examples: list[str] = []


class NodePlacement(msgspec.Struct, kw_only=True):
    """The `work` that the `node` with this id schedules.

    - `moves_to`: node id -> the part that this node would take over if the `node` died now.
    - `stranded`: the part that no other node could take over.
    - `taken_from`: id of a dead node -> the part that belongs to it, and that the `node` has taken over.
    """

    node: str
    work: WorkShare = msgspec.field(default_factory=WorkShare)
    moves_to: dict[str, WorkShare] = {}
    stranded: WorkShare = msgspec.field(default_factory=WorkShare)
    taken_from: dict[str, WorkShare] = {}


class Health(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Whether a node is healthy or ready, and if not, why."""

    status: str
    reasons: list[str] = []


class MatchCount(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The result of an action on many tasks. `told` is the number of tasks that it applied to.

    `warnings` say what needs attention, such as a replication slot. `unconfirmed` names the nodes that have not
    confirmed a pause, and may go on until they learn of it.
    """

    told: int
    warnings: list[str] = []
    unconfirmed: list[str] = []


class Event(msgspec.Struct, kw_only=True, frozen=True):
    """Something that happened in the mesh. To resume a stream after it, send its `id` as Last-Event-ID.

    The `kind` "reset" means that events may have been missed, so read the current state again.
    """

    id: str
    kind: str
    data: dict[str, Any]


class SettingValue(msgspec.Struct, kw_only=True):
    """A setting of the mesh, with its current `value`. A `key` that ends with `.*` stands for a family of keys.

    `revision`, `who` and `at` describe the last change, and are null if the default applies. A temporary change is
    undone at `until`. `title` is its name for people, and `schema` the JSON Schema of its value. The title of a
    number's schema gives its unit: "duration" is in seconds, "size" in bytes, and "rate" per second.
    """

    key: str
    value: Any
    default: Any
    about: str
    revision: int | None = None
    who: str | None = None
    at: str | None = None
    until: str | None = None
    title: str = ""
    schema: dict[str, Any] = {}


class NodeRevision(msgspec.Struct, kw_only=True):
    """The revision of the settings on one node, or null if it does not answer.

    `in_step` is true if it has the same values as the answering node.
    """

    name: str
    revision: int | None
    in_step: bool


class SettingList(msgspec.Struct, kw_only=True):
    """All settings, and the revision that each node applies."""

    revision: int
    settings: list[SettingValue]
    nodes: list[NodeRevision]


class SettingChange(msgspec.Struct, kw_only=True):
    """The change of one key. A value of null means that the key is not set.

    If a concurrent revision overrode the change, `lost_to` names it.
    """

    key: str
    before: Any
    after: Any
    lost_to: str | None = None


class SettingRevision(msgspec.Struct, kw_only=True):
    """One request that changed settings. Two revisions can share a number if their nodes were out of contact.

    `warnings` name the regions that lack the change which you have just made.
    """

    revision: int
    who: str
    node: str
    at: str
    until: str | None
    changes: list[SettingChange]
    warnings: list[str] = []


class ResourceUse(msgspec.Struct):
    """One limit and its usage. Memory is in bytes, and a rate is in requests per second.

    - `limit`: for a rate key, only the share of the regions that can be reached.
    - `setting`: the key of the setting that changes the limit.
    - `node`: the node on which it applies, or null for the whole mesh.
    - `holders`: the clients that hold permits.
    - `backlog`: the tasks that wait to start because of this rate key. If the key has no setting, `limit` is the
      `limits.rate` of its next task, or else 0.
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
    backlog: int | None = None

    @property
    def tenant(self) -> str | None:
        """The tenant that the limit belongs to. None for the limit of a node."""
        if self.scope == "node":
            return None
        return self.name if self.scope == "tenant" else self.name.rpartition(":")[0] or "default"


class Allocation(msgspec.Struct, kw_only=True):
    """A client's permit for a shared concurrency limit. It lasts `expires_in` seconds; 0 means that none is held."""

    key: str
    holder: str
    expires_in: float
