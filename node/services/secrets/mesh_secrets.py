"""Stores and deletes secrets on all live nodes, over the encrypted calls between nodes. No answer contains a value."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from structlog import get_logger

from collect_node.schema.access import Secret, SecretChange, TenantPolicy
from gossip.identity import NodeId
from gossip.member import State
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer, Operation
from node.service import Host
from node.spec.tenant_grants import may_use_secret

log = get_logger(__name__)

TIMEOUT = 5.0
"""Seconds that a node has to write a secret to its disk."""


class MeshSecrets:
    def __init__(self, host: Host) -> None:
        self._host, self._core = host, host.core

    def operations(self) -> dict[str, Operation]:
        """The calls that other nodes may make to this node."""
        return {"secret-store": self._store, "secret-delete": self._delete}

    def secrets(self, tenant: str | None = None) -> list[Secret]:
        """The secrets of the live nodes. If nodes bind a secret to different hosts, it is listed once per binding.

        `tenant`: only the secrets that its tasks may use.
        """
        policy = self._host.quotas.policy_of(tenant or "") or TenantPolicy()
        live = self._core.ownership.live()
        found: dict[tuple[str, tuple[str, ...] | None], list[str]] = {}
        for node, facts in self._core.steward.leasing.facts.items():
            for name in facts.secrets if node in live else ():
                found.setdefault((name, facts.bindings.get(name)), []).append(facts.name)
        return [
            Secret(name=name, hosts=None if hosts is None else list(hosts), nodes=sorted(nodes))
            for (name, hosts), nodes in sorted(found.items(), key=lambda item: (item[0][0], item[1]))
            if tenant is None or may_use_secret(tenant, policy, name)
        ]

    async def store(self, name: str, value: str, hosts: Sequence[str] | None) -> SecretChange:
        arguments = {"name": name, "value": value, "hosts": hosts}
        return self._with_dead(await self._everywhere("secret-store", arguments))

    async def delete(self, name: str) -> SecretChange:
        """Raises Refused 404 if no node has the secret."""
        change = await self._everywhere("secret-delete", {"name": name})
        if not change.nodes and not change.failed:
            raise refuse(
                404, "not-found", f"no live node has the secret {name!r}; `collect secrets list` names them"
            )
        return self._with_dead(change)

    def _with_dead(self, change: SecretChange) -> SecretChange:
        """Report dead nodes as failed. They keep their old secrets, even after they return."""
        for member in self._core.ownership.members.values():
            if member.state is State.DEAD:
                change.failed[member.meta.name] = "it is dead; repeat the command when it is back"
        return change

    async def _everywhere(self, operation: str, arguments: dict[str, Any]) -> SecretChange:
        nodes = sorted(self._core.ownership.live())
        answers = await asyncio.gather(*(self._ask(node, operation, arguments) for node in nodes))
        change = SecretChange(name=arguments["name"], nodes=[], failed={})
        for node, answer in zip(nodes, answers, strict=True):
            name = self._core.ownership.members[node].meta.name
            if isinstance(answer, str):
                change.failed[name] = answer
            elif answer:
                change.nodes.append(name)
        return change

    async def _ask(self, node: NodeId, operation: str, arguments: dict[str, Any]) -> bool | str:
        """Whether the node changed anything, or why it could not."""
        try:
            return bool(await self._host.rpc.call(node, operation, arguments, timeout=TIMEOUT))
        except NoAnswer as error:
            return str(error)
        except Refused as refused:
            return refused.problem.detail

    async def _store(self, arguments: dict[str, Any]) -> bool:
        name, value, hosts = arguments["name"], arguments["value"], arguments["hosts"]
        self._change(name, lambda: self._host.secrets.store(name, value, hosts))
        log.info("a secret was stored", secret=name, hosts=hosts)
        return True

    async def _delete(self, arguments: dict[str, Any]) -> bool:
        name = arguments["name"]
        found = self._change(name, lambda: self._host.secrets.delete(name))
        log.info("a secret was deleted", secret=name, found=found)
        return bool(found)

    def _change(self, name: str, change: Callable[[], bool | None]) -> bool | None:
        """Make the change, and tell the other nodes before the caller gets its answer."""
        if (variable := self._host.secrets.variable(name)) is not None:
            raise refuse(
                409, "environment", f"the environment variable {variable} sets it there; change that"
            )
        try:
            return change()
        except OSError as error:
            raise refuse(507, "not-durable", f"it cannot write to its disk: {error.strerror}") from None
        finally:
            self._host.health.tell()
