"""The audit logs of all live nodes."""

import asyncio
from typing import Any

import msgspec

from collect_node.schema.access import AuditCheck, AuditEntry, AuditPage
from gossip.identity import NodeId
from gossip.member import State
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import Host
from node.services.audit.journal import Filter

READ_WITHIN, VERIFY_WITHIN = 10.0, 60.0
"""Seconds that a node has to answer."""


class AuditLogs:
    def __init__(self, host: Host) -> None:
        self._host = host

    async def read(self, wanted: Filter) -> AuditPage:
        answers = await self._everywhere("audit-read", msgspec.to_builtins(wanted), READ_WITHIN)
        missing = {node: answer for node, answer in answers if isinstance(answer, str)}
        found = [
            msgspec.structs.replace(entry, node=node)
            for node, answer in answers
            if not isinstance(answer, str)
            for entry in msgspec.convert(answer, list[AuditEntry])
        ]
        found.sort(key=lambda entry: entry.at)
        return AuditPage(entries=found[-wanted.limit :], missing=missing)

    async def verify(self) -> list[AuditCheck]:
        answers = await self._everywhere("audit-verify", {}, VERIFY_WITHIN)
        return [
            AuditCheck(node=node, sound=None, reason=answer)
            if isinstance(answer, str)
            else AuditCheck(node=node, sound=not answer[1], entries=answer[0], reason=answer[1])
            for node, answer in answers
        ]

    async def _everywhere(
        self, operation: str, arguments: dict[str, Any], within: float
    ) -> list[tuple[str, Any]]:
        """The name of each node, with its answer, or why there is none. Several nodes may have one name."""
        members, nodes = self._host.core.ownership.members, sorted(self._host.core.ownership.live())
        answers = await asyncio.gather(*(self._ask(node, operation, arguments, within) for node in nodes))
        named = [*zip((members[node].meta.name for node in nodes), answers, strict=True)]
        named += [(each.meta.name, "it is dead") for each in members.values() if each.state is State.DEAD]
        return sorted(named, key=lambda each: each[0])

    async def _ask(self, node: NodeId, operation: str, arguments: dict[str, Any], within: float) -> Any:
        try:
            return await self._host.rpc.call(node, operation, arguments, timeout=within)
        except NoAnswer as error:
            return str(error)
        except Refused as refused:
            return refused.problem.detail
