"""Chooses the node that checks a task whose plugins this node lacks, and forwards the request to it.

Only a task that has failed its check here is looked at, so an ordinary submit costs nothing more. The nodes are
compared by the plugins that they lack, and then by the options that their versions lack. If no node does better than
this one, the errors stand. Otherwise the best nodes are asked in turn, beginning with the newest version.

Every attempt has the same idempotency key. So a node that answers too late does not create the task a second time.
"""

import asyncio
import uuid
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import NamedTuple, TypeVar

from aiohttp import web

from gossip.identity import NodeId
from node.api.forwarding import (
    IS_FORWARDED,
    ForwardedResponse,
    ForwardedRoutes,
    ForwardRequest,
    pack_request,
    relay_response,
)
from node.api.route import Route
from node.base.calls import Call, ReadClock, handles
from node.base.problems import Refused, build_problem, build_refusal
from node.core.protocol.messages import NodeInfo
from node.runtime.calls import NoAnswer, run_concurrently
from node.service import ServiceHost
from node.spec.outside_plugins import PluginReference, list_unknown_options
from plugins.catalog.registry import is_built_in
from plugins.catalog.versions import rank_version

T = TypeVar("T")

PROBE_TIMEOUT = 3.0
"""Seconds that a node has to show that it answers, before it gets the request."""
MAX_ANSWER_TIME = 600.0
"""Seconds to wait for a node that stays alive. The largest bulk submit takes minutes."""
LIVENESS_CHECK_INTERVAL = 0.5
RETRY_AFTER = 2.0


class PluginChoice(NamedTuple):
    """The nodes that can check a task better than this one.

    Attributes:
        nodes: The nodes, in the order in which they are asked. Some may be down.
        lacking: What this node lacks, in words, such as "the source 'acme'".

    """

    nodes: list[NodeId]
    lacking: str


class _Shortfall(NamedTuple):
    """What a node lacks for a task. A smaller value is better.

    Attributes:
        plugins: The number of plugins that the node lacks.
        options: The number of options that its versions of the plugins lack.

    """

    plugins: int
    options: int


class PluginNodes:
    """Forwards requests to the nodes that have their plugins, and answers those that other nodes forward.

    Args:
        list_routes: Lists the routes that answer forwarded requests.

    """

    def __init__(self, host: ServiceHost, list_routes: Callable[[], Iterable[Route]]) -> None:
        self._host = host
        self._list_routes = list_routes

    def choose_nodes(self, references: Iterable[PluginReference]) -> PluginChoice | None:
        """Choose the nodes that should check a task with these plugins. Returns None if this node is as good as any.

        Raises Refused 503 if a node that has just joined may have a plugin that no other node has.
        """
        outside = [reference for reference in references if not self._is_built_in(reference)]
        if not outside:
            return None

        me = self._host.core.me
        nodes = self._list_known_nodes()
        offered = {key for info in nodes.values() for key in info.plugins}
        if any(reference.key not in offered for reference in outside):
            self._require_all_node_info()

        # A name that no node knows is a mistake in the task. Every node reports it, so it does not decide.
        needed = [reference for reference in outside if reference.key in offered]
        shortfalls = {node: _measure_shortfall(needed, info) for node, info in nodes.items()}
        best = min(shortfalls.values())
        if best.plugins or shortfalls[me] == best:
            return None

        keys = list(dict.fromkeys(reference.key for reference in needed))
        chosen = sorted(node for node in nodes if shortfalls[node] == best)
        chosen.sort(key=lambda node: [rank_version(nodes[node].plugins[key]) for key in keys], reverse=True)

        # If a running node has the plugins and lacks only an option, that option is what the user must hear of.
        running = {me} | (nodes.keys() & self._host.core.ownership.get_live_nodes())
        nearest = min(sorted(running), key=shortfalls.__getitem__)
        lacks_only_options = not shortfalls[nearest].plugins and shortfalls[nearest].options
        return PluginChoice(chosen, _describe_shortfall(needed, nodes[nearest if lacks_only_options else me]))

    def _is_built_in(self, reference: PluginReference) -> bool:
        plugin = self._host.registry.find_plugin(reference.kind, reference.name)
        return plugin is not None and is_built_in(plugin)

    def _list_known_nodes(self) -> dict[NodeId, NodeInfo]:
        """Return what each member offers. One that is down counts too, unless an operator has removed it."""
        core = self._host.core
        known = {core.me: self._host.node_info.get(core.me) or self._host.health.build_node_info()}
        for node, info in self._host.node_info.items():
            entry = self._host.roster.get_entry(node)
            is_removed = entry is None or entry.revoked or node in core.leases.electorates.forgotten
            if node in core.ownership.get_live_nodes() or (node in core.ownership.members and not is_removed):
                known[node] = info
        return known

    def _require_all_node_info(self) -> None:
        core = self._host.core
        if core.ownership.get_live_nodes() - self._host.node_info.keys() - {core.me}:
            detail = "this node lacks a plugin of the task, and has not yet learnt which plugins all other nodes have"
            raise build_refusal(503, "no-plugin-node", f"{detail}; try again", retry_after=RETRY_AFTER)

    async def forward_request(
        self, request: web.Request, body: bytes, references: Iterable[PluginReference], *, key: str | None = None
    ) -> None:
        """Have another node answer a request, if one can check its tasks better. It returns only if there is none.

        Args:
            request: The request, whose check has failed on this node.
            body: Its whole body.
            references: The plugins that its tasks name.
            key: Its idempotency key, if this node has already made one up.

        Raises:
            EarlyResponse: The other node has answered.
            Refused: None of the nodes answers (503).

        """
        if choice := self.choose_nodes(references):
            raise relay_response(request, await self.fetch_response(request, body, choice, key=key))

    async def fetch_response(
        self, request: web.Request, body: bytes, choice: PluginChoice, *, key: str | None = None
    ) -> ForwardedResponse:
        """Send a request with this body to the chosen nodes, and return the first answer. Raises Refused 503."""
        key = key or request.headers.get("Idempotency-Key", "")
        if not (key and key.isascii()):
            key = uuid.uuid4().hex
        call = pack_request(request, body, key)
        return await self.call_first_node(choice, call, key=key, is_forwarded=IS_FORWARDED in request)

    async def call_first_node(self, choice: PluginChoice, call: Call[T], *, key: str, is_forwarded: bool) -> T:
        """Send a call to the chosen nodes in turn, and return the first answer.

        Args:
            choice: The nodes.
            call: A call that has no further effect when it is repeated.
            key: The idempotency key in the call.
            is_forwarded: Whether the call has come from another node. It is then refused, so that it cannot circle.

        Raises:
            Refused: A node has refused the call, or none answers (503).

        """
        if is_forwarded:
            detail = f"the node to which the request was forwarded no longer has {choice.lacking}; try again"
            raise build_refusal(503, "no-plugin-node", detail, retry_after=RETRY_AFTER)

        may_have_acted = False
        for node in choice.nodes:
            if not await self._does_node_answer(node):
                continue
            try:
                return await self._call_while_alive(node, call)
            except NoAnswer:
                may_have_acted = True
        raise self._build_no_node_error(choice, key=key, may_have_acted=may_have_acted)

    async def _does_node_answer(self, node: NodeId) -> bool:
        """Probe a node. One that is frozen would carry out the request when it wakes, long after the refusal."""
        if node not in self._host.core.ownership.get_live_nodes():
            return False
        try:
            await self._host.rpc.call_node(node, ReadClock(), timeout=PROBE_TIMEOUT)
        except (NoAnswer, Refused):
            return False
        return True

    async def _call_while_alive(self, node: NodeId, call: Call[T]) -> T:
        """Wait for the answer of a node. Raises NoAnswer as soon as the node is declared dead, or has restarted."""
        ownership = self._host.core.ownership
        boot = ownership.members[node].boot
        async with run_concurrently(self._host.rpc.call_node(node, call, timeout=MAX_ANSWER_TIME)) as (answer,):
            while node in ownership.get_live_nodes() and ownership.members[node].boot == boot:
                await asyncio.wait([answer], timeout=LIVENESS_CHECK_INTERVAL)
                if answer.done():
                    return answer.result()
        raise NoAnswer(f"node {node} has stopped")

    def _build_no_node_error(self, choice: PluginChoice, *, key: str, may_have_acted: bool) -> Refused:
        names = " or ".join(sorted(self._host.node_info[node].name for node in choice.nodes))
        detail = (
            f"this node lacks {choice.lacking}, and no node that has it answers; "
            f"try again when {names} is back, or install it on another node"
        )
        if may_have_acted:
            detail += f". The request may still take effect, so repeat it with the Idempotency-Key {key}"
        problem = build_problem(503, "no-plugin-node", detail, state_changed=may_have_acted)
        return Refused(problem, retry_after=RETRY_AFTER)

    @cached_property
    def _routes(self) -> ForwardedRoutes:
        return ForwardedRoutes(self._list_routes())

    @handles
    async def _answer_forwarded_request(self, call: ForwardRequest) -> ForwardedResponse:
        # Without the policy of the tenant, its quotas and grants would not apply.
        tenant = call.caller.tenant
        if tenant is not None and tenant not in self._host.quotas.tenants:
            detail = f"the node that has the plugins of the task does not know the tenant {tenant!r} yet; try again"
            raise build_refusal(503, "no-plugin-node", detail, retry_after=RETRY_AFTER)
        return await self._routes.answer_request(call)


def _measure_shortfall(references: Sequence[PluginReference], info: NodeInfo) -> _Shortfall:
    present = [reference for reference in references if reference.key in info.plugins]
    announced = [reference for reference in present if reference.key in info.outside_options]
    return _Shortfall(
        plugins=len(references) - len(present),
        options=sum(len(list_unknown_options(each, info.outside_options[each.key])) for each in announced),
    )


def _describe_shortfall(references: Sequence[PluginReference], info: NodeInfo) -> str:
    """Name the first plugin that a node lacks, or else the first option."""
    for reference in references:
        if reference.key not in info.plugins:
            return f"the {reference.kind} {reference.name!r}"
    for reference in references:
        if options := list_unknown_options(reference, info.outside_options.get(reference.key, ())):
            return f"a version of the {reference.kind} {reference.name!r} with the option {options[0][:64]!r}"
    return "the plugins of the task"
