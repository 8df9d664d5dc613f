"""/v1/connections: adds, lists, tests and removes named connections. No answer contains their credentials."""

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from collect_node.plugin import InvalidOption, Retryable
from collect_node.schema.connections import (
    NAME_PATTERN,
    ConnectionChange,
    ConnectionInfo,
    ConnectionPatch,
    ConnectionSpec,
    ConnectionTest,
)
from collect_node.schema.losses import Loss
from collect_node.schema.spec import Name
from collect_node.schema.tasks import ProblemItem
from gossip.identity import NodeId
from node.api.context import Caller, get_caller, record_change
from node.api.request import Confirmed, read_typed_body
from node.api.route import delete, get, patch, post, put
from node.api.signature import From, Param
from node.base.calls import Call, CheckConnectionAddress, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_not_found, build_refusal, build_validation_error, require_confirmation
from node.core.scheduling.task import LiveTask
from node.service import ServiceHost
from node.services.secrets.connection_tests import ConnectionTester, ProbeConnection
from node.services.secrets.distribution import SecretDistribution, SecretValue
from node.spec.connection_tls import NO_LOGIN_NOTE, choose_kept_tls, may_require_tls, require_tls
from node.spec.connections import (
    Connection,
    build_connection,
    list_api_credentials,
    list_connection_keys,
    list_lost_options,
    make_connection_key,
    patch_connection,
)
from node.spec.problems import MASK, suggest_closest_word
from node.spec.target_templates import match_names
from node.spec.tenant_grants import DEFAULT, UPSTREAM
from plugins.shared.options.masking import MIN_LENGTH_IN_DATA
from sharding.ids import TaskId

MAX_CONNECTIONS_PER_TENANT = 200
"""Connections that the admin of a tenant may add. Every node sends all others their names."""
MAX_NAMED_TASKS = 20
DEPENDENTS_TIMEOUT = 5.0
"""Seconds that each node has to name the tasks whose copies a change would replace."""
_STOP_WARNING = (
    "the incremental ones stop until `collect run TASK --full-refresh`. To keep their cursors, add the old URL again, "
    "and then the new one with --same-database"
)

ConnectionName = Annotated[
    str, Param("The name of the connection.", shape=Annotated[str, Meta(pattern=f"^{NAME_PATTERN}$")])
]


def _choose_tenant(
    caller: Caller, tenant: Annotated[Name | None, Param("The tenant that owns the connection.")] = None
) -> str:
    return caller.tenant or (DEFAULT if tenant in (None, UPSTREAM) else str(tenant))


Owner = Annotated[str, From(_choose_tenant)]
SameDatabase = Annotated[bool, Param("The database has only moved, so tasks keep their cursors.")]


class MapDependentTasks(Call[dict[str, list[str]]], name="connection-users"):
    """Any node -> all nodes: name the unfinished and scheduled tasks of its slots that use each connection.

    `only_full_copies`: name only those whose next run would replace rows that they have read from the connection.
    """

    keys: list[str]
    only_full_copies: bool = False


class ReadTlsMode(Call[str | None], name="connection-tls"):
    """A node that does not store a connection -> those that do. The answer is its option `tls`, or None."""

    tenant: str
    connection: str


class ConnectionRoutes:
    tag = "connections"

    def __init__(self, host: ServiceHost, distribution: SecretDistribution, tester: ConnectionTester) -> None:
        self._host = host
        self._distribution = distribution
        self._tester = tester

    @get("/v1/connections", role="viewer", scope="tenant")
    async def list_connections(
        self,
        caller: Caller,
        tenant: Annotated[Name | None, Param("Only the connections of this tenant.")] = None,
        *,
        tasks: Annotated[bool, Param("Also name the unfinished and scheduled tasks that use each.")] = False,
    ) -> list[ConnectionInfo]:
        """List the connections, without their credentials."""
        wanted = caller.tenant or tenant
        connections = sorted(self._host.health.list_connections().values(), key=lambda info: (info.tenant, info.name))
        shown = {
            make_connection_key(connection.tenant, connection.name): connection
            for connection in connections
            if wanted in (None, connection.tenant)
        }
        users = await self._find_dependent_tasks(list(shown)) if tasks and shown else {}
        return [replace(self._add_holders(info), tasks=users.get(key, ())) for key, info in shown.items()]

    @get("/v1/connections/{name}", role="viewer", scope="tenant", problems=(404,))
    async def get_connection(self, name: ConnectionName, owner: Owner) -> ConnectionInfo:
        """Show a connection, without its credentials."""
        connections = self._host.health.list_connections()
        if (info := connections.get(make_connection_key(owner, name))) is None:
            known = (info.name for info in connections.values() if info.tenant == owner)
            remedy = suggest_closest_word(name, known, "`collect connections list` names them")
            raise build_not_found(f"the tenant {owner} has no connection {name[:64]!r}; {remedy}")
        return self._add_holders(await self._add_tls_mode(info))

    async def _add_tls_mode(self, info: ConnectionInfo) -> ConnectionInfo:
        """Add the value of the option `tls`, which only the nodes know that store the connection."""
        if "tls" not in info.options:
            return info
        call = ReadTlsMode(info.tenant, info.name)
        mode = await self._read_tls_mode(call)
        if mode is None:
            answers = await self._host.rpc.call_all(self._list_holders(info), call)
            mode = next(filter(None, answers.values()), None)
        return replace(info, tls_mode=mode or msgspec.UNSET)

    @handles
    async def _read_tls_mode(self, call: ReadTlsMode) -> str | None:
        try:
            return self._host.secrets.read_connection(call.tenant, call.connection).spec.options.get("tls")
        except Retryable:
            return None

    def _list_holders(self, info: ConnectionInfo) -> list[NodeId]:
        key = make_connection_key(info.tenant, info.name)
        live = self._host.core.ownership.get_live_nodes()
        return [node for node, peer in self._host.node_info.items() if node in live and key in peer.secrets]

    def _add_holders(self, info: ConnectionInfo) -> ConnectionInfo:
        names = (self._host.node_info[node].name for node in self._list_holders(info))
        return replace(info, nodes=tuple(sorted(names)))

    @put(
        "/v1/connections/{name}",
        role="admin",
        scope="tenant",
        body=ConnectionSpec,
        problems=(422, 503),
        destroys=True,
    )
    async def add_connection(
        self,
        name: ConnectionName,
        owner: Owner,
        caller: Caller,
        request: web.Request,
        *,
        same_database: SameDatabase = False,
        confirmed: Confirmed = False,
    ) -> ConnectionChange:
        """Add a connection, or replace the one of this name.

        With a token for the whole mesh, this allows the host and port for that connection alone. A replaced connection
        passes on only its `nodes`, and a `tls` of `on` or `verify` if it leads to the same database.

        Unless `tls` is given, the nodes sign in to a PostgreSQL or MySQL server on another host, and the connection
        stores the strongest `tls` that works. `notes` then says so.
        """
        key = make_connection_key(owner, name)
        before = self._host.health.find_connection(key)
        _protect_proxy(before, caller)
        with _hide_input():
            spec, _ = await read_typed_body(request, ConnectionSpec)
            spec = replace(spec, nodes=self._distribution.choose_nodes(key, spec.nodes))
            connection = build_connection(name, owner, spec, self._host.registry, granted=caller.tenant is None)
        self._distribution.require_room(caller.tenant, key)
        if caller.tenant and before is None:
            self._require_quota(owner)

        notes = []
        if before is not None and (tls := choose_kept_tls(connection.info, await self._add_tls_mode(before))):
            spec, note = require_tls(connection.spec, tls, is_kept=True)
            connection = _replace_options(connection.info, spec)
            notes.append(note)

        change = await self._store_connection(request, connection, same_database=same_database, confirmed=confirmed)
        if may_require_tls(connection.info):
            return await self._store_strongest_tls(request, change, connection.spec, before)
        return replace(change, notes=notes)

    def _require_quota(self, tenant: str) -> None:
        count = sum(other.tenant == tenant for other in self._host.health.list_connections().values())
        if count >= MAX_CONNECTIONS_PER_TENANT:
            raise build_refusal(
                403,
                "too-many-connections",
                f"a tenant may have {MAX_CONNECTIONS_PER_TENANT} connections: remove one first",
            )

    async def _store_strongest_tls(
        self, request: web.Request, added: ConnectionChange, spec: ConnectionSpec, before: ConnectionInfo | None
    ) -> ConnectionChange:
        """Try a connection that was just stored, and store it again if it can require TLS."""
        key = make_connection_key(added.connection.tenant, added.connection.name)
        version = self._distribution.catalog.get(key.encode())
        tls = await self._tester.find_tls(added.connection)
        if tls is None:
            return replace(added, notes=[NO_LOGIN_NOTE])
        is_overtaken = self._distribution.catalog.get(key.encode()) != version  # another request has changed it
        if not tls or is_overtaken:
            return added

        spec, note = require_tls(spec, tls)
        change = await self._publish_connection(request, _replace_options(added.connection, spec), before)
        return replace(change, warnings=list(dict.fromkeys([*added.warnings, *change.warnings])), notes=[note])

    @patch(
        "/v1/connections/{name}",
        role="admin",
        scope="tenant",
        body=ConnectionPatch,
        problems=(404, 409, 422, 503),
        destroys=True,
    )
    async def change_connection(
        self,
        name: ConnectionName,
        owner: Owner,
        caller: Caller,
        request: web.Request,
        *,
        same_database: SameDatabase = False,
        confirmed: Confirmed = False,
    ) -> ConnectionChange:
        """Change some settings of a connection, such as its password, and keep the others.

        If the server, the SSH tunnel or the parameters of the URL change, the credentials must be given again. The
        admin of a tenant cannot change a connection that an admin of the whole mesh has added.
        """
        with _hide_input():
            changes, given = await read_typed_body(request, ConnectionPatch)
        info = await self.get_connection(name, owner)
        key = make_connection_key(owner, name)
        if caller.tenant and info.granted:
            raise build_refusal(
                403,
                "tenant",
                "an admin of the whole mesh has added this connection; ask them to change it, or add your own",
            )

        try:
            stored = self._host.secrets.read_connection(owner, name)
        except Retryable:
            raise build_refusal(
                409,
                "no-node",
                f"this node does not store the connection; ask one that does: {', '.join(info.nodes) or 'none'}",
            ) from None

        with _hide_input():
            changes = replace(changes, nodes=self._distribution.choose_nodes(key, changes.nodes))
            connection = patch_connection(stored, changes, given, self._host.registry)
        change = await self._store_connection(request, connection, same_database=same_database, confirmed=confirmed)
        if lost := list_lost_options(stored.spec, changes, connection.spec):
            change.warnings.append(f"these options were removed; set them again if they are needed: {', '.join(lost)}")
        return change

    async def _store_connection(
        self, request: web.Request, connection: Connection, *, same_database: bool, confirmed: bool
    ) -> ConnectionChange:
        key = make_connection_key(connection.info.tenant, connection.info.name)
        before = self._host.health.find_connection(key)
        info, warnings = await self._compare_with_last_version(
            connection.info, same_database=same_database, confirmed=confirmed
        )

        if before is not None and before.granted and not info.granted:
            warnings.append("an admin of the whole mesh had added it; now it reaches only the networks of the tenant")
        if any(len(value) < MIN_LENGTH_IN_DATA for value in list_api_credentials(connection)):
            warnings.append(
                f"a credential has fewer than {MIN_LENGTH_IN_DATA} characters, so it is not masked if the server "
                "repeats it in its data; use a longer one"
            )
        known_nodes = {peer.name for peer in self._host.node_info.values()}.union(self._host.list_dead_nodes())
        if unknown := ", ".join(sorted(set(info.limited_to) - known_nodes)):
            warnings.append(f"the mesh has no node named {unknown}; one that joins with that name gets the connection")
        warnings += await self._host.rpc.call_local(CheckConnectionAddress(info))

        change = await self._publish_connection(request, Connection(info, connection.spec), before)
        return replace(change, warnings=[*warnings, *change.warnings])

    async def _publish_connection(
        self, request: web.Request, connection: Connection, before: ConnectionInfo | None
    ) -> ConnectionChange:
        info = connection.info
        key = make_connection_key(info.tenant, info.name)
        record_change(request, before, {**msgspec.to_builtins(info), "credentials": MASK})
        value = SecretValue(msgspec.json.encode(connection).decode())
        change = await self._distribution.publish_change(
            key, value, info.limited_to, info, who=get_caller(request).name
        )
        if not change.nodes:
            raise build_refusal(503, "not-stored", f"no node has stored it: {'; '.join(change.failed.values())}")
        info = replace(info, nodes=tuple(change.nodes))
        return ConnectionChange(
            connection=info,
            nodes=change.nodes,
            failed=change.failed,
            pending=change.pending,
            warnings=list(change.warnings),
        )

    async def _compare_with_last_version(
        self, info: ConnectionInfo, *, same_database: bool, confirmed: bool
    ) -> tuple[ConnectionInfo, list[str]]:
        """Keep the fingerprint if the connection leads where it did, even before a removal. Otherwise warn.

        Raises Refused 428 if tasks would replace their copies with the rows of the other database.
        """
        key = make_connection_key(info.tenant, info.name)
        version = self._distribution.catalog.get(key.encode())
        last = None if version is None else version.connection
        if last is None or info.proxy:  # a proxy does not decide which data a task reads
            return info, []
        if same_database or last.place == info.place:
            return replace(info, fingerprint=last.fingerprint, moved_ms=last.moved_ms), []

        copying = "" if confirmed else await self._list_copying_tasks(key)
        if copying:
            effect = (
                f"{info.name} would lead to another database, and the next runs of these tasks would replace the rows "
                f"that they have copied from {last.url}: {copying}"
            )
            alternative = "if the database has only moved, add --same-database"
            require_confirmation([Loss(effect=effect, alternative=alternative)], confirmed=False)
        tasks = await self._list_dependent_tasks(key)
        warning = f"it now leads to another database; of the tasks that use it ({tasks}), {_STOP_WARNING}"
        return replace(info, moved_ms=read_wall_ms()), [warning] if tasks else []

    @delete("/v1/connections/{name}", role="admin", scope="tenant", problems=(404, 409, 503), destroys=False)
    async def remove_connection(
        self,
        name: ConnectionName,
        owner: Owner,
        caller: Caller,
        request: web.Request,
        *,
        force: Annotated[bool, Param("Remove it even if tasks use it.")] = False,
    ) -> ConnectionChange:
        """Remove a connection from all nodes. It is refused while unfinished or scheduled tasks use it."""
        info = replace(await self.get_connection(name, owner), tls_mode=msgspec.UNSET)  # the catalog keeps `info`
        _protect_proxy(info, caller)
        key = make_connection_key(owner, name)
        if (tasks := await self._list_dependent_tasks(key)) and not force:
            raise build_refusal(
                409,
                "in-use",
                f"these tasks use the connection {name!r}: {tasks}; "
                "change or delete them first, or remove it anyway with --force",
            )
        record_change(request, info, None)
        change = await self._distribution.publish_change(key, None, info=replace(info, nodes=()), who=caller.name)
        warnings = [f"these tasks cannot run until the connection is added again: {tasks}"] if tasks else []
        return ConnectionChange(
            connection=info,
            nodes=change.nodes,
            failed=change.failed,
            pending=change.pending,
            warnings=[*warnings, *change.warnings],
        )

    async def _list_dependent_tasks(self, key: str) -> str:
        return _format_task_names((await self._find_dependent_tasks([key]))[key])

    async def _list_copying_tasks(self, key: str) -> str:
        """Name the tasks that hold a full copy of the connection's data. A node that does not answer may have some."""
        call = MapDependentTasks([key], only_full_copies=True)
        names = set[str]()
        for node, outcome in await self._host.collect_outcomes(call, within=DEPENDENTS_TIMEOUT):
            if isinstance(outcome, Exception):
                names.add(f"any task of the node {node} (it does not answer)")
            else:
                names.update(outcome[key])
        return _format_task_names(sorted(names))

    async def _find_dependent_tasks(self, keys: list[str]) -> dict[str, tuple[str, ...]]:
        call = MapDependentTasks(keys)
        answers = [answer for answer in (await self._host.ask_live_nodes(call)).values() if answer]
        users = {key: {name for answer in answers for name in answer.get(key, ())} for key in keys}
        return {key: tuple(sorted(names)[: MAX_NAMED_TASKS + 1]) for key, names in users.items()}

    @handles
    async def _map_dependent_tasks_here(self, call: MapDependentTasks) -> dict[str, list[str]]:
        users: dict[str, list[str]] = {key: [] for key in call.keys}
        for task in self._host.core.scheduler.tasks.values():
            for key in task.needs.secrets.union(_match_source_connections(task, users)):
                has_room = key in users and len(users[key]) <= MAX_NAMED_TASKS
                if has_room and (not call.only_full_copies or self._has_full_copy(task, key)):
                    users[key].append(task.effective.spec.name or str(task.id))
        if call.only_full_copies:  # a task in a bulk group has not written anything yet
            return users

        for group in itertools.chain(*self._host.core.scheduler.bulk.values()):
            for key in users.keys() & list_connection_keys(group.spec):
                room = MAX_NAMED_TASKS + 1 - len(users[key])
                for index in itertools.islice(itertools.chain(group.leased, group.pending), max(0, room)):
                    users[key].append(group.spec.name or str(TaskId(group.slot, group.submission, index)))
        return users

    def _has_full_copy(self, task: LiveTask, key: str) -> bool:
        """Check whether the next run of a task would replace rows that it has copied from this connection.

        A task with a cursor stops by itself if its connection leads elsewhere, and a queue replaces nothing.
        """
        spec = task.effective.spec
        if spec.mode != "full" or not _match_source_connections(task, [key]):
            return False
        sinks = map(self._host.registry.find_sink_traits, spec.sink)
        can_replace = not all(sink and sink.is_append_only for sink in sinks)
        has_written = any(fact.totals.written for run in task.facts.runs.values() for fact in run.facts.values())
        return can_replace and (has_written or bool(task.facts.summaries))

    @post(
        "/v1/connections/{name}/test",
        role="operator",
        scope="tenant",
        problems=(404, 409, 422, 429, 503),
        destroys=False,
    )
    async def test_connection(
        self,
        name: ConnectionName,
        owner: Owner,
        caller: Caller,
        *,
        streams: Annotated[bool, Param("Also list its tables, collections or files.")] = False,
        schema: Annotated[str, Param("The SQL schema whose tables to list.")] = "",
    ) -> ConnectionTest:
        """Connect and sign in, from every node that has the connection and takes work.

        `attempts` says where that has failed. If it fails on all of them, the answer is 422 with the causes.
        """
        info = await self.get_connection(name, owner)
        isolated = caller.tenant is not None or (owner != DEFAULT and owner in self._host.quotas.tenants)
        return await self._tester.test_connection(ProbeConnection(info, isolated, streams, schema))


def _replace_options(info: ConnectionInfo, spec: ConnectionSpec) -> Connection:
    """Return the connection to store after the options in its `spec` have changed."""
    return Connection(replace(info, options=tuple(sorted(spec.options)), nodes=()), spec)


def _protect_proxy(stored: ConnectionInfo | None, caller: Caller) -> None:
    """Raise Refused 403 if the admin of a tenant tries to replace or remove a proxy."""
    if caller.tenant and stored is not None and stored.proxy:
        detail = f"{stored.name} is a proxy, which only an admin of the whole mesh can replace or remove"
        raise build_refusal(403, "tenant", detail)


@contextlib.contextmanager
def _hide_input() -> Iterator[None]:
    """Refuse an invalid connection without echoing the input, because it has credentials."""
    try:
        yield
    except Refused as refused:
        for item in refused.problem.errors:
            item.value = None
        raise
    except InvalidOption as error:
        item = ProblemItem(pointer=f"/{error.field}", message=error.message, allowed=error.allowed, remedy=error.remedy)
        raise build_validation_error([item], "the connection") from None


def _match_source_connections(task: LiveTask, keys: Iterable[str]) -> list[str]:
    """Return the keys of the connections that the source uses, or that a list of targets may choose."""
    spec = task.effective.spec
    name = spec.source.get("connection")
    return list(match_names(make_connection_key(spec.tenant, name), keys)) if name else []


def _format_task_names(names: Sequence[str]) -> str:
    listed = ", ".join(names[:MAX_NAMED_TASKS])
    return f"{listed} and more" if len(names) > MAX_NAMED_TASKS else listed
