"""Declares calls: typed requests that one node sends to another, or that a plugin sends to its node.

A call is a struct. Its `name`, its fields and the shape of its answer are the wire format:

    class ReadShards(Call[ShardPage], name="shards"):
        id: str
        run: str | None = None

    @handles
    async def read_shards(self, call: ReadShards) -> ShardPage: ...

    page = await rpc.call_node(node, ReadShards(id=task), timeout=2.0)

Nodes of different versions share a mesh. All fields are always sent, and unknown keys are ignored. So a new field of a
call or of an answer needs a default. A call to the node itself is neither copied nor checked, so do not change a call
or its answer. `node.runtime.calls` carries calls between nodes.

Declare a call beside its handler. Services do not import each other, so the calls from one service to another stand at
the end of this module. The calls of plugins are in `node.execution.host.plugin_calls`.
"""

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar, cast, get_args

import msgspec

from collect_node.schema.alerts import AlertGroup
from collect_node.schema.cluster import Concern, Conflict, Diagnosis, TaskLag
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.tasks import ErrorEntry, Finding, Task
from node.base.problems import build_refusal

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
C = TypeVar("C", bound="Call[Any]")
Method = TypeVar("Method", bound=Callable[[Any, Any], Awaitable[Any]])


class _CallMeta(msgspec.StructMeta):
    """Accepts `name=` in the class statement, and records the type of the answer."""

    def __new__(
        mcs, title: str, bases: tuple[type, ...], namespace: dict[str, Any], /, name: str = "", **options: Any
    ) -> Any:
        namespace["wire_name"] = name
        if generic_bases := namespace.get("__orig_bases__"):
            namespace["answer_type"] = get_args(generic_bases[-1])[0]
        return super().__new__(mcs, title, bases, namespace, **options)


class Call(msgspec.Struct, Generic[R_co], metaclass=_CallMeta):
    """A request whose answer has the type in brackets. A subclass without a `name` only holds shared fields."""

    wire_name: ClassVar[str]
    answer_type: ClassVar[Any]
    is_cancellable: ClassVar[bool] = False
    """Whether the handler is cancelled when the caller no longer waits. It must change nothing."""


class Ask(Protocol):
    """Sends a call to this node and returns the answer. Raises Refused."""

    def __call__(self, call: Call[R], /) -> Awaitable[R]: ...


class CallHandler(NamedTuple):
    """The function that answers one type of call."""

    call_type: type[Call[Any]]
    answer: Callable[[Any], Awaitable[Any]]


def handles(method: Method) -> Method:
    """Mark a method as the handler of the call that its parameter is annotated with, or of each call of a union.

    Raises TypeError if the method's return type is not the call's answer type, which mypy cannot check.
    """
    signature = inspect.signature(method)
    _, parameter = signature.parameters.values()
    call_types = get_args(parameter.annotation) or (parameter.annotation,)
    answer_type = type(None) if signature.return_annotation is None else signature.return_annotation
    for call_type in call_types:
        if call_type.answer_type != answer_type:
            raise TypeError(f"{method.__qualname__} must return {call_type.answer_type}")
    vars(method)["call_types"] = call_types
    return method


def find_handlers(*owners: object) -> dict[str, CallHandler]:
    """Return the methods of these objects that are marked with `@handles`, by the wire name of their call."""
    return {
        call_type.wire_name: CallHandler(call_type, getattr(owner, name))
        for owner in owners
        for name, function in inspect.getmembers(type(owner), inspect.isfunction)
        for call_type in vars(function).get("call_types", ())
    }


def decode_call(call_type: type[C], arguments: dict[str, Any]) -> C:
    """Build a call from plain values that are not trusted. Raises Refused 400."""
    try:
        return cast("C", msgspec.convert(arguments, call_type))
    except msgspec.ValidationError as error:
        raise build_refusal(400, "malformed-call", f"the call {call_type.wire_name} is malformed: {error}") from None


# ---- calls from one service to another


class SubmitTaskFile(Call[list[str]], name="create"):
    """Any service -> tasks: check and submit a decoded task file. Answer: the ids, when the tasks are durable.

    `is_forwarded`: the call comes from a node that lacks a plugin of the task.
    """

    task: Any
    key: str | None
    message_id: str = ""
    is_forwarded: bool = False


class ListAssignedTasks(Call[list[tuple[Task, ErrorEntry | None]]], name="assigned-list"):
    """Upstream -> tasks: list the tasks that this node runs for its main mesh, each with its current error."""


class CreateAssignedTask(Call[Task], name="assigned-create"):
    """Upstream -> tasks: submit the canonical spec of an assignment."""

    spec: bytes
    key: str


class ChangeAssignedTask(Call[Task], name="assigned-change"):
    """Upstream -> tasks: change such a task; see `ControlTask`. A delete leaves its replication slot."""

    id: str
    action: str
    key: str
    options: dict[str, Any] = {}


class AlertTenant(Call[None], name="alert-tenant"):
    """A service -> its own node: raise or resolve an alert as a plugin does, but about `subject` instead of a task."""

    tenant: str
    subject: str
    text: str
    resolved: bool = False


class NoteAssignedAlert(Call[None], name="assigned-alert"):
    """Alerts -> upstream: a plugin has raised an alert about the task with this id."""

    id: str


class CountUndelivered(Call[int | None], name="undelivered"):
    """Tasks -> upstream: count the buffered records of the local task with this id. None: the number is unknown."""

    id: str


class SortedTasks(msgspec.Struct):
    """The tasks of one node that match a query, in order. `keys`: see `keys_only`."""

    tasks: list[Task]
    keys: list[tuple[Any, str]] = []


class TaskSearch(Call[R], kw_only=True):
    """Selects tasks in some slots of a node. The answer has up to `limit` + 1, which shows whether more follow."""

    is_cancellable: ClassVar[bool] = True

    slots: list[int]
    limit: int
    state: tuple[str, ...] = ()
    tenant: str | None = None
    name: str | None = None
    last_run: str | None = None
    dead_letters: bool = False
    batch: str | None = None
    error: str | None = None
    batched: bool | None = None
    """Whether the tasks must be in a batch, or in none."""
    description: str | None = None
    """A text that the description must contain."""
    searches_label: bool = False
    """That text may instead be in the label of the task, which has its URL."""


class ListSortedTasks(TaskSearch[SortedTasks], name="sorted", kw_only=True):
    """Any service -> tasks: list the first matching tasks by the sort key `sort`.

    `keys_only`: give only the sort value and the id of each. `ids`: describe these tasks, in any order, and search for
    none.
    """

    sort: str
    keys_only: bool = False
    ids: list[str] | None = None


class ReferenceTask(msgspec.Struct):
    """A task that has succeeded, and whose request a health check may repeat. `roots`, `home_node`: its `Home`."""

    spec: bytes
    roots: dict[str, str]
    home_node: str
    created_ms: int


class FindReferenceTasks(Call[list[ReferenceTask]], name="reference-tasks"):
    """Health checks -> tasks: find such tasks in the whole mesh, best first.

    `server`: as in `ServerKey`. The later fields describe the failing `Workload`.
    """

    tenant: str
    server: int
    login: int
    batch: str
    endpoint: str


class RecordAuditEntry(Call[None], name="audit-record"):
    """A service -> its own node: record a change that no request has made."""

    who: str
    operation: str
    on: str


class ExpireAuditEntries(Call[int], name="audit-expire"):
    """Retention -> audit: delete a tenant's entries from `before` this time. `plan`: only count. Answer: how many."""

    tenant: str
    before: str
    plan: bool


class CheckRetentionRules(Call[None], name="retention-check"):
    """Settings -> retention: refuse these new values of rules if a sink cannot follow them. None unsets a key."""

    changes: dict[str, Any]


class MirrorFindings(msgspec.Struct):
    """One page of the differences between a mirror and the ledgers.

    `next`: the slot after which to continue; None at the end.
    """

    findings: list[Finding]
    next: int | None


class VerifyMirror(Call[MirrorFindings], name="verify-store"):
    """Verify -> mirrors: compare some slots of a steward, from the slot `after` on, with the mirror `store`."""

    store: str
    after: int
    repair: bool


class ReadClock(Call[float], name="time"):
    """Any node -> another: report the time, in Unix seconds. The answer also shows that the node can be reached."""


class ListConcerns(Call[list[Concern]], name="concerns"):
    """Alerts, doctor -> cluster: list what is wrong with regions, members and copies, in texts that can be stored."""


REGION_CONCERN_PREFIX = "region "
"""Begins the id of the concern about a region that cannot be reached, and the cause of its alert."""


class ListConflicts(Call[list[Conflict]], name="conflicts"):
    """Cluster -> conflicts: list those that a token of this role and tenant may see."""

    role: str
    tenant: str | None


class ReadConflictConcern(Call[Concern | None], name="conflict-concern"):
    """Alerts -> conflicts: say how many there are. The answer is None if none is new."""


class ChangeAuthor(msgspec.Struct, frozen=True, array_like=True):
    """The name of the token that has made a change, the id of its node, and the time in Unix milliseconds."""

    who: str = ""
    node: str = ""
    at_ms: int = 0


class RecordLostSecret(Call[None], name="conflict-secret"):
    """Secrets -> conflicts: a value of the secret or connection with this stored `name` has lost.

    `kept_action`: what the author `kept` has done, as in "deleted it".
    """

    name: str
    lost: ChangeAuthor
    kept: ChangeAuthor
    kept_action: str


class CreatedToken(msgspec.Struct, frozen=True, array_like=True):
    """A token of the `kind` "access", "join" or "site". `tenant`: None if it is for the whole mesh."""

    kind: str
    id: str
    name: str
    tenant: str | None = None


class RecordNewToken(Call[None], name="conflict-new-token"):
    """Access, enrollment or sites -> conflicts: the access token with the id `creator` has created a token."""

    creator: str
    author: ChangeAuthor
    token: CreatedToken


class RecordRevocation(Call[None], name="conflict-revocation"):
    """Access -> conflicts: the access token with this id is revoked."""

    token: str
    author: ChangeAuthor


class TaskScan(msgspec.Struct):
    """What a scan of tasks has found. `fresh`, `compared`: the numbers of tasks, as in `DataVerdict`."""

    problems: list[AlertGroup] = []
    fresh: int = 0
    compared: int = 0


class ReadTaskScan(Call[TaskScan | None], name="task-scan"):
    """Cluster -> alerts: report what the last scan of this node's tasks has found; None before the first scan."""

    tenant: str | None


class ListLaggingTasks(Call[list[TaskLag]], name="behind"):
    """Cluster -> alerts: list the tasks of this node that are furthest behind. `tenant`: None for all tenants."""

    tenant: str | None


class CheckConnectionAddress(Call[list[str]], name="connection-address"):
    """Secrets -> tasks: return a warning if no node may reach the server of this connection."""

    connection: ConnectionInfo


class DiagnoseConnections(Call[list[Diagnosis]], name="diagnose-connections"):
    """Doctor -> secrets: list the connections to databases that could require TLS, but do not."""


class ExpireMeshLogs(Call[None], name="expire-mesh-logs"):
    """Any service -> tasks: have all nodes remove the expired logs of this task, or of all tasks."""

    task: str | None = None


class TaskOwner(msgspec.Struct):
    task: str
    tenant: str
    name: str | None
    created_ms: int


class FindTaskOwner(Call[TaskOwner], name="find-task-owner"):
    """Retention -> tasks: say whose task this is, even if it is deleted. A diff task stands for the compared task."""

    task: str


class ListUsedCode(Call[tuple[list[str], bool]], name="code-used"):
    """Code -> tasks: list the ids of the bundles that tasks name, and say whether all slots were searched."""
