"""Takes Python code from an admin, copies it to the nodes that accept code, and removes it when no task names it.

Code is in no ledger and no setting, because these reach all nodes, viewers, mirrors and backups. A node offers each
bundle that it has, like a program. The offers tell the scheduler where a task can run, and tell other nodes, such as
one that has just joined, what to fetch.
"""

import asyncio
import contextlib
from collections.abc import Iterable

from aiohttp import web

from collect_node._plugin.functions import InvalidFunction, MissingCode
from collect_node.schema.code import MAX_CODE_BYTES, CodeBundle, FunctionList
from gossip.identity import NodeId
from node.api.context import Caller, record_change
from node.api.request import PathId, read_typed_body
from node.api.route import get, put
from node.base.calls import Call, ListUsedCode, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_not_found, build_refusal
from node.core.scheduling.eligibility import PROGRAM_PREFIX
from node.runtime.calls import NoAnswer
from node.service import Service, ServiceHost
from node.spec.functions import (
    ACCEPT_REMEDY,
    CODE_OFFER,
    NO_NODE_ACCEPTS_CODE,
    extract_code_ids,
    list_allowed_functions,
)
from node.spec.tenant_grants import DEFAULT, UPSTREAM
from plugins.transforms.sent_code import check_bundle

log = get_logger(__name__)

MAX_CODE_BODY = 4 * MAX_CODE_BYTES
"""JSON may need three times the bytes of a text."""
MIN_COPIES = 2
CALL_TIMEOUT = 5.0
SYNC_INTERVAL = 1.0
SWEEP_INTERVAL = 120.0
"""Seconds between two searches for unused code. It goes after the second, because it arrives before its task."""


class StoreCode(Call[None], name="code-store"):
    """Any node -> a node that accepts code: answer when this bundle is on your disk."""

    id: str
    bundle: CodeBundle


class FetchCode(Call[CodeBundle], name="code-fetch"):
    """Any node -> a node that offers the bundle."""

    id: str


class CodeService(Service):
    tag = "tasks"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._store = host.health.programs.code
        self._writing = asyncio.Lock()
        self._write_error = ""
        self._unused: set[str] = set()
        """The bundles for which the last sweep has found no task."""
        self._removed: set[str] = set()
        """These are not fetched again from the nodes that have yet to remove them."""

    # ---- routes

    @get("/v1/functions", role="operator", scope="tenant")
    async def list_functions(self, caller: Caller) -> FunctionList:
        """List the Python functions that the nodes allow, and the ids of the code that was sent to them."""
        if caller.tenant is not None:
            return FunctionList()
        live = self.host.health.build_spec_context().programs
        # A function stays allowed while its node is down. Otherwise, an outage would change its tasks.
        known = [offer for node in self.host.core.ownership.members for offer in self._list_offers(node)]
        allowed = {name for name, _ in list_allowed_functions(known)}.union(self.host.config.exec.functions)
        return FunctionList(
            allowed=sorted(allowed), accepts_code=CODE_OFFER in live, stored=sorted(extract_code_ids(live))
        )

    @put("/v1/code/{id}", role="admin", body=CodeBundle, body_required=True, problems=(409, 422, 503), destroys=False)
    async def send_code(self, code_id: PathId, request: web.Request) -> list[str]:
        """Store the code of a function on the nodes with `--accept-code`, and list their names.

        The id is the SHA-256 digest of the body as compact JSON in UTF-8 with sorted keys. A task names it as `code`.
        """
        bundle, _ = await read_typed_body(request.clone(client_max_size=MAX_CODE_BODY), CodeBundle)
        if CODE_OFFER not in self.host.health.build_spec_context().programs:
            raise build_refusal(409, "not-allowed", f"{NO_NODE_ACCEPTS_CODE}; {ACCEPT_REMEDY}")
        self._check_upload(code_id, bundle)
        sent = {"function": bundle.function, "tenant": bundle.tenant, "digest": bundle.digest}
        record_change(request, None, sent)

        nodes = [node for node in self.host.core.ownership.get_live_nodes() if CODE_OFFER in self._list_offers(node)]
        outcomes = await self.host.collect_outcomes(StoreCode(code_id, bundle), within=CALL_TIMEOUT, nodes=nodes)
        holders = sorted(name for name, error in outcomes if error is None)
        if len(holders) < min(MIN_COPIES, len(nodes)):
            reasons = ", ".join(f"node {name}: {error}" for name, error in outcomes if error is not None)
            raise build_refusal(503, "unanswered", f"too few nodes have stored the code ({reasons}); try again")
        return holders

    @get("/v1/code/{id}", role="admin", problems=(404,))
    async def get_code(self, code_id: PathId) -> CodeBundle:
        """Get the files that were sent under this id."""
        if (bundle := await self._fetch_bundle(code_id)) is None:
            raise build_not_found(f"no node that answers has the code {code_id[:64]!r}")
        return bundle

    def _check_upload(self, code_id: str, bundle: CodeBundle) -> None:
        try:
            check_bundle(bundle)
        except InvalidFunction as error:
            raise build_refusal(422, "invalid", str(error)) from None
        tenant = bundle.tenant
        if tenant == UPSTREAM or (tenant != DEFAULT and tenant in self.host.quotas.tenants):
            raise build_refusal(422, "invalid", f"the isolated tenant {tenant} cannot run Python functions")
        if bundle.compute_id() != code_id:
            raise build_refusal(422, "invalid", f"the digest of this code is {bundle.compute_id()}; use it as the id")

    # ---- copies

    def _list_offers(self, node: NodeId) -> list[str]:
        if node == self.host.core.me:
            return self._store.list_offers()
        info = self.host.node_info.get(node)
        return [name.removeprefix(PROGRAM_PREFIX) for name in info.plugins] if info else []

    @handles
    async def _store_here(self, call: StoreCode) -> None:
        self._unused.discard(call.id)
        self._removed.discard(call.id)
        try:
            async with self._writing:
                await asyncio.to_thread(self._store.write_bundle, call.id, call.bundle)
        except MissingCode as error:
            raise build_refusal(409, "not-allowed", str(error)) from None
        except OSError as error:
            self._write_error = f"cannot store the code of {call.bundle.function}: {error.strerror}"
            raise build_refusal(503, "unanswered", self._write_error) from None
        self._write_error = ""
        self.host.health.broadcast_node_info()

    @handles
    async def _read_here(self, call: FetchCode) -> CodeBundle:
        try:
            return await asyncio.to_thread(self._store.read_bundle, call.id)
        except MissingCode as error:
            raise build_not_found(str(error)) from None

    async def _fetch_bundle(self, code_id: str) -> CodeBundle | None:
        for node in sorted(self.host.core.ownership.get_live_nodes()):
            if code_id in extract_code_ids(self._list_offers(node)):
                with contextlib.suppress(NoAnswer, Refused):
                    return await self.host.rpc.call_node(node, FetchCode(code_id), timeout=CALL_TIMEOUT)
        return None

    async def _fetch_missing_code(self) -> None:
        peers = self.host.core.ownership.get_live_nodes() - {self.host.core.me}
        offered = extract_code_ids(offer for node in peers for offer in self._list_offers(node))
        missing = offered - extract_code_ids(self._store.list_offers()) - self._removed
        if not missing:
            self._write_error = ""
        for code_id in missing:
            if bundle := await self._fetch_bundle(code_id):
                with contextlib.suppress(Refused):  # `list_warnings` reports it
                    await self._store_here(StoreCode(code_id, bundle))

    def list_warnings(self) -> Iterable[str]:
        if self._write_error:
            yield f"{self.host.config.node.name} {self._write_error}; check its data directory"

    # ---- removal

    async def remove_unused_code(self) -> None:
        """Remove the bundles for which both this sweep and the previous one have found no task."""
        stored = self._store.list_ids()
        if not (stored or self._removed):
            return
        try:
            used, is_complete = await self.host.rpc.call_local(ListUsedCode())
        except (NoAnswer, Refused):
            used, is_complete = [], False
        self._removed.difference_update(used)
        if not is_complete or self._may_miss_tasks():
            self._unused.clear()
            return

        expired = self._unused.difference(used)
        self._unused = stored.difference(used, expired)
        self._removed |= expired
        for code_id in expired:
            with contextlib.suppress(OSError):  # a later sweep finds it again
                self._store.remove_bundle(code_id)
                log.info("unused code was removed", id=code_id)
        if expired:
            self.host.health.broadcast_node_info()

    def _may_miss_tasks(self) -> bool:
        """Check whether a task may be known only to nodes that are down, or beyond a network partition."""
        down = len(self.host.list_down_nodes(only_expected=True))
        return down >= min(MIN_COPIES, len(self.host.core.ownership.get_live_nodes()))

    async def run(self) -> None:
        swept_at = read_boottime()
        while self.host.config.exec.accept_code:
            await self._fetch_missing_code()
            if read_boottime() - swept_at >= SWEEP_INTERVAL:
                await self.remove_unused_code()
                swept_at = read_boottime()
            await asyncio.sleep(SYNC_INTERVAL)
