"""The typed client of the HTTP API: one method per operation.

    async with Client(["http://127.0.0.1:8700"]) as client:
        task = await client.submit({"source": {...}, "sink": {...}})

Methods return structs of `collect_node.schema` and may raise ProblemError and Unreachable. `ref` is a task's id, a
unique prefix of it, or its name.
"""

from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from collect_node.client.connection import NDJSON, Connection, Filter, ProblemError, Unreachable
from collect_node.schema.access import (
    AccessToken,
    AuditCheck,
    AuditPage,
    CreatedAccessToken,
    IssuedToken,
    JoinKey,
    JoinToken,
    Revocation,
    Secret,
    SecretChange,
    SessionCode,
)
from collect_node.schema.cluster import Cluster, Event, Health, Lock, MatchCount, Node
from collect_node.schema.tasks import (
    BulkSubmitResult,
    Coverage,
    DeadLetterPage,
    ErrorEntry,
    Run,
    Shard,
    SubmitPlan,
    Task,
    TaskExplanation,
    TaskPage,
    VerifyLine,
)

__all__ = ["Client", "Event", "ProblemError", "Unreachable"]

SHARDS_A_PAGE = 1000


class Client(Connection):
    """A session with the mesh. Use it as an async context manager."""

    async def submit(
        self, spec: Any, *, durability: int | None = None, force: bool = False, key: str | None = None
    ) -> Task:
        """Create a task. `spec`: the content of a task file. Repeating a call with the same `key` returns the
        same task.
        """
        query: Filter = {"durability": durability, "force": force or None}
        return await self.request("POST", "/v1/tasks", Task, body=encode(spec), query=query, key=key)

    async def submit_sinks(
        self, spec: Any, *, durability: int | None = None, force: bool = False, key: str | None = None
    ) -> list[Task]:
        """Like `submit`, for a task with `sinks`. Creates one task per sink, named NAME.SINK."""
        query: Filter = {"durability": durability, "force": force or None}
        return await self.request("POST", "/v1/tasks", list[Task], body=encode(spec), query=query, key=key)

    async def plan(self, spec: Any, *, force: bool = False) -> list[SubmitPlan]:
        """What `submit` would do: one plan, or one for each of its `sinks`."""
        query: Filter = {"force": force or None}
        return await self.request("POST", "/v1/tasks/plan", list[SubmitPlan], body=encode(spec), query=query)

    async def submit_batch(
        self, body: bytes, *, durability: int | None = None, force: bool = False, key: str | None = None
    ) -> BulkSubmitResult:
        """Create many tasks in one request. `body`: one JSON task per line, at most 16 MiB."""
        query: Filter = {"durability": durability, "force": force or None}
        return await self.request(
            "POST", "/v1/tasks/batch", BulkSubmitResult, body=body, media=NDJSON, query=query, key=key
        )

    async def tasks(
        self,
        *,
        state: Iterable[str] = (),
        tenant: str | None = None,
        name: str | None = None,
        last_run: str | None = None,
        sort: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> TaskPage:
        """One page of the matching tasks. `sort`: such as "name", or "-records" for the most records first."""
        query: Filter = {
            "state": list(state) or None,
            "tenant": tenant,
            "name": name,
            "last_run": last_run,
            "sort": sort,
            "limit": limit,
            "cursor": cursor,
        }
        return await self.request("GET", "/v1/tasks", TaskPage, query=query)

    async def all_tasks(
        self, *, state: Iterable[str] = (), tenant: str | None = None, name: str | None = None
    ) -> AsyncIterator[Task]:
        """All matching tasks, fetched page by page."""
        states, cursor = tuple(state), None
        while True:
            page = await self.tasks(state=states, tenant=tenant, name=name, limit=1000, cursor=cursor)
            for task in page.items:
                yield task
            cursor = page.next
            if cursor is None:
                return

    async def task(self, ref: str, *, tenant: str | None = None) -> Task:
        return await self.request("GET", _path(ref), Task, query={"tenant": tenant})

    async def named(self, ref: str, *, tenant: str | None = None) -> list[Task]:
        """The task; or, if `ref` is the name of a task with `sinks`, one task per sink."""
        try:
            return [await self.task(ref, tenant=tenant)]
        except ProblemError as error:
            if not error.problem.type.endswith(":several-sinks"):
                raise
            return [await self.task(name, tenant=tenant) for name in error.problem.errors[0].allowed]

    async def runs(self, ref: str, *, tenant: str | None = None) -> list[Run]:
        return await self.request("GET", _path(ref, "runs"), list[Run], query={"tenant": tenant})

    async def shards(self, ref: str, *, tenant: str | None = None, run: str | None = None) -> list[Shard]:
        """All shards of a run, page by page."""
        found: list[Shard] = []
        while True:
            query: Filter = {
                "tenant": tenant,
                "run": found[0].run if found else run,
                "offset": len(found) or None,
            }
            page = await self.request("GET", _path(ref, "shards"), list[Shard], query=query)
            found += page
            if len(page) != SHARDS_A_PAGE:
                return found

    async def first_shards(self, ref: str) -> list[Shard]:
        """One page of the last run's shards, the unfinished ones first."""
        return await self.request("GET", _path(ref, "shards"), list[Shard], query={"by_state": "true"})

    async def coverage(self, ref: str, *, tenant: str | None = None) -> Coverage:
        return await self.request("GET", _path(ref, "coverage"), Coverage, query={"tenant": tenant})

    async def errors(self, ref: str, *, tenant: str | None = None) -> list[ErrorEntry]:
        return await self.request("GET", _path(ref, "errors"), list[ErrorEntry], query={"tenant": tenant})

    async def dead_letters(
        self, ref: str, *, tenant: str | None = None, cursor: str | None = None, limit: int = 1000
    ) -> DeadLetterPage:
        """One page of the task's rejected records."""
        query: Filter = {"tenant": tenant, "cursor": cursor, "limit": limit}
        return await self.request("GET", _path(ref, "dead-letters"), DeadLetterPage, query=query)

    async def discard_dead_letters(self, ref: str, *, tenant: str | None = None) -> Task:
        """Delete all dead letters of the task without delivering them."""
        return await self.request("DELETE", _path(ref, "dead-letters"), Task, query={"tenant": tenant})

    async def why(self, ref: str, *, tenant: str | None = None) -> TaskExplanation:
        return await self.request("GET", _path(ref, "why"), TaskExplanation, query={"tenant": tenant})

    async def control(
        self,
        ref: str,
        action: str,
        arguments: dict[str, Any] | None = None,
        *,
        tenant: str | None = None,
        if_match: int | None = None,
    ) -> Task:
        """Pause, resume, retry, cancel or delete a task.

        Arguments of run: full_refresh or accept_sink.
        Arguments of retry: strategy, attempts, delay, max_delay, and letters, codes, ids or dead_letters.
        `if_match`: the revision that you expect; the request is refused (412) if the task has changed.
        """
        if action == "delete":
            return await self.delete(ref, tenant=tenant, if_match=if_match)
        return await self.request(
            "POST",
            _path(ref, action),
            Task,
            body=encode(arguments or {}),
            query={"tenant": tenant},
            if_match=if_match,
        )

    async def control_many(
        self,
        action: str,
        arguments: dict[str, Any] | None = None,
        *,
        state: Iterable[str] = (),
        tenant: str | None = None,
        name: str | None = None,
        last_run: str | None = None,
        all: bool = False,  # noqa: A002 -- the parameter's name in the API
    ) -> int:
        """Pause, resume, retry or cancel all matching tasks. Returns how many match.

        `all`: required if there is no filter.
        """
        query: Filter = {
            "state": list(state) or None,
            "tenant": tenant,
            "name": name,
            "last_run": last_run,
            "all": all or None,
        }
        path = f"/v1/tasks:{action}"
        return (await self.request("POST", path, MatchCount, body=encode(arguments or {}), query=query)).told

    async def control_tenant(self, tenant: str, action: str) -> int:
        path = f"/v1/tenants/{quote(tenant, safe='')}/{action}"
        return (await self.request("POST", path, MatchCount, body=b"{}")).told

    async def patch(
        self, ref: str, changes: dict[str, Any], *, tenant: str | None = None, if_match: int | None = None
    ) -> Task:
        """Change priority, limits or retry of a task. Fields that `changes` leaves out stay as they are."""
        query: Filter = {"tenant": tenant}
        return await self.request(
            "PATCH", _path(ref), Task, body=encode(changes), query=query, if_match=if_match
        )

    async def replace(
        self, ref: str, spec: Any, *, tenant: str | None = None, if_match: int | None = None
    ) -> Task:
        """Replace the task's specification."""
        query: Filter = {"tenant": tenant}
        return await self.request("PUT", _path(ref), Task, body=encode(spec), query=query, if_match=if_match)

    async def delete(self, ref: str, *, tenant: str | None = None, if_match: int | None = None) -> Task:
        """Delete the task. Returns it as it was."""
        return await self.request("DELETE", _path(ref), Task, query={"tenant": tenant}, if_match=if_match)

    async def export(self, ref: str, file: Path, *, tenant: str | None = None) -> None:
        """Write the published rows to `file`, in the format of the sink. A broken transfer starts again."""
        await self.download(_path(ref, "export"), file, query={"tenant": tenant})

    async def cluster(self) -> Cluster:
        """The mesh as the answering node sees it. The client learns the addresses of the other nodes."""
        cluster = await self.request("GET", "/v1/cluster", Cluster)
        self._note(cluster)
        return cluster

    async def learn(self) -> None:
        """Learn the addresses of the other nodes, so that requests continue if this one dies."""
        await self.cluster()

    async def control_node(self, node: str, action: str) -> Node:
        """Pause or resume a node."""
        return await self.request("POST", f"/v1/nodes/{quote(node, safe='')}/{action}", Node, body=b"{}")

    async def hold_lock(
        self,
        name: str,
        *,
        ttl: float = 30.0,
        holder: str = "",
        token: int | None = None,
        tenant: str | None = None,
    ) -> Lock:
        """Take a named lock, or renew it if you pass its `token`.

        Raises ProblemError (409) if another client holds the lock or the renewal came too late.
        """
        body = {"ttl": ttl, "holder": holder, **({} if token is None else {"token": token})}
        path = f"/v1/locks/{quote(name, safe='')}"
        return await self.request("PUT", path, Lock, body=encode(body), query={"tenant": tenant})

    async def lock(self, name: str, *, tenant: str | None = None) -> Lock:
        return await self.request("GET", f"/v1/locks/{quote(name, safe='')}", Lock, query={"tenant": tenant})

    async def free_lock(self, name: str, token: int, *, tenant: str | None = None) -> Lock:
        query: Filter = {"tenant": tenant, "token": token}
        return await self.request("DELETE", f"/v1/locks/{quote(name, safe='')}", Lock, query=query)

    async def drain_node(self, node: str, *, cancel: bool = False) -> Node:
        """Move all work and data away from the node. `cancel`: stop draining it."""
        path = f"/v1/nodes/{quote(node, safe='')}/drain"
        return await self.request("POST", path, Node, body=encode({"cancel": cancel}))

    async def forget_node(self, node: str) -> Node:
        """Give up on a dead node: other nodes replace its copies now."""
        return await self.request("DELETE", f"/v1/nodes/{quote(node, safe='')}", Node)

    def verify(self, *, repair: bool = False, deep: bool = False) -> AsyncIterator[VerifyLine]:
        """Compare stored data with what was written. Yields progress and findings, and at the end a summary."""
        query: Filter = {"repair": repair or None, "deep": deep or None}
        return self.lines("POST", "/v1/verify", VerifyLine, query=query)

    async def issue_token(self, *, expires: str | float, uses: int) -> IssuedToken:
        """Create a one-time token with which new nodes join."""
        body = encode({"expires": expires, "uses": uses})
        return await self.request("POST", "/v1/join-tokens", IssuedToken, body=body)

    async def join_tokens(self) -> list[JoinToken]:
        return await self.request("GET", "/v1/join-tokens", list[JoinToken])

    async def withdraw_token(self, token: str) -> JoinToken:
        return await self.request("DELETE", f"/v1/join-tokens/{quote(token, safe='')}", JoinToken)

    async def rotate_key(self) -> JoinKey:
        return await self.request("POST", "/v1/join-key/rotate", JoinKey, body=b"{}")

    async def revoke_node(self, node: str, *, keep_key: bool = False) -> Revocation:
        """Shut a node out of the mesh. The key of the mesh is rotated too, unless `keep_key`."""
        path = f"/v1/nodes/{quote(node, safe='')}/revoke"
        return await self.request("POST", path, Revocation, body=encode({"keep_key": keep_key}))

    async def readmit_node(self, node: str) -> Revocation:
        return await self.request("POST", f"/v1/nodes/{quote(node, safe='')}/readmit", Revocation, body=b"{}")

    async def revoked_nodes(self) -> list[Revocation]:
        return await self.request("GET", "/v1/revocations", list[Revocation])

    async def secrets(self) -> list[Secret]:
        """The secrets of all live nodes, without their values."""
        return await self.request("GET", "/v1/secrets", list[Secret])

    async def store_secret(
        self, name: str, value: str, *, hosts: Iterable[str] | None = None
    ) -> SecretChange:
        """Store a secret on all live nodes. `hosts`: the only hosts that it may go to."""
        body = encode({"value": value, "hosts": None if hosts is None else list(hosts)})
        return await self.request("PUT", f"/v1/secrets/{quote(name, safe='')}", SecretChange, body=body)

    async def delete_secret(self, name: str) -> SecretChange:
        return await self.request("DELETE", f"/v1/secrets/{quote(name, safe='')}", SecretChange)

    async def create_access_token(
        self, name: str, *, role: str, expires: str | float | None = None, tenant: str | None = None
    ) -> CreatedAccessToken:
        """Create a token for the API. `role`: viewer, operator or admin."""
        body = encode(
            {"name": name, "role": role, "expires": expires} | ({"tenant": tenant} if tenant else {})
        )
        return await self.request("POST", "/v1/access-tokens", CreatedAccessToken, body=body)

    async def access_tokens(self) -> list[AccessToken]:
        return await self.request("GET", "/v1/access-tokens", list[AccessToken])

    async def revoke_access_token(self, name: str) -> list[AccessToken]:
        return await self.request("DELETE", f"/v1/access-tokens/{quote(name, safe='')}", list[AccessToken])

    async def audit(
        self,
        *,
        who: str | None = None,
        operation: str | None = None,
        on: str | None = None,
        refused: bool = False,
        since: str | None = None,
        until: str | None = None,
        tenant: str | None = None,
        limit: int | None = None,
    ) -> AuditPage:
        """Who did what through the API: the newest entries that match."""
        query: Filter = {
            "who": who,
            "operation": operation,
            "on": on,
            "refused": refused or None,
            "since": since,
            "until": until,
            "tenant": tenant,
            "limit": limit,
        }
        return await self.request("GET", "/v1/audit", AuditPage, query=query)

    async def check_audit(self) -> list[AuditCheck]:
        """Whether the audit log of each node is intact."""
        return [check async for check in self.lines("GET", "/v1/audit/check", AuditCheck, query={})]

    async def session_code(self) -> SessionCode:
        """A single-use code that signs a browser in at the node that answered."""
        return await self.request("POST", "/v1/sessions/codes", SessionCode)

    async def plugins(self) -> list[dict[str, Any]]:
        return await self.request("GET", "/v1/plugins", list[dict[str, Any]])

    async def health(self) -> Health:
        """The health of the node that answers first."""
        return await self.request("GET", "/healthz", Health)

    async def openapi(self) -> dict[str, Any]:
        return await self.request("GET", "/openapi.json", dict[str, Any])


def encode(value: Any) -> bytes:
    return msgspec.json.encode(value)


def _path(ref: str, *parts: str) -> str:
    return "/".join(("/v1/tasks", quote(ref, safe=""), *parts))
