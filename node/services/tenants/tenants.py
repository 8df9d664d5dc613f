"""Creates, changes, shows and deletes tenants."""

import time
from typing import Any

import msgspec

from collect_node.schema.access import GRANTS, Tenant, TenantPolicy
from node.config.tenants import TENANTS
from node.problems import invalid, refuse
from node.runtime.sharing import keep
from node.service import Host
from node.services.tenants.usage import Usage
from node.spec.problems import Problems
from node.spec.tenant_grants import DEFAULT


class Tenants:
    def __init__(self, host: Host, usage: Usage) -> None:
        self._host, self._usage = host, usage

    def policy(self, name: str) -> TenantPolicy:
        """Raises Refused 404. The tenant `default` always exists."""
        found = self._host.quotas.tenants.get(name, TenantPolicy() if name == DEFAULT else None)
        if found is None:
            raise refuse(
                404, "not-found", f"there is no tenant {name[:64]!r}; `collect tenant list` names them"
            )
        return found

    async def all(self) -> list[Tenant]:
        await self._usage.refresh()
        return [self._shown(*each) for each in sorted(self._host.quotas.tenants.items())]

    async def get(self, name: str) -> Tenant:
        await self._usage.refresh()
        return self._shown(name, self.policy(name))

    def _shown(self, name: str, policy: TenantPolicy) -> Tenant:
        held = self._host.quotas.exhausted(name)
        used = dict(self._usage.total(name)) if name in self._host.quotas.tenants else {}
        if policy.storage is None:
            used.pop("storage", None)  # it is not measured then
        return Tenant(name=name, policy=policy, used=used, held=None if held is None else str(held))

    async def create(self, name: str, given: dict[str, Any], *, who: str) -> Tenant:
        """Raises Refused 409, 422."""
        if name in self._host.quotas.tenants:
            raise refuse(
                409, "name-taken", f"the tenant {name} exists; `collect tenant set {name}` changes it"
            )
        return await self._store(name, given, who)

    async def change(self, name: str, given: dict[str, Any], *, who: str) -> Tenant:
        """None resets a key to its default. Raises Refused 404, 422."""
        return await self._store(name, msgspec.to_builtins(self.policy(name)) | given, who)

    async def _store(self, name: str, given: dict[str, Any], who: str) -> Tenant:
        policy = _checked(name, given)
        await self._host.settings.update({TENANTS.prefix + name: policy}, who=who)
        await self._usage.refresh()
        return self._shown(name, policy)

    async def delete(self, name: str, *, who: str) -> Tenant:
        """Revokes its tokens too, so that no later tenant of this name inherits them. Raises Refused 404, 409."""
        tenant = await self.get(name)
        tasks = sum(answer.of(name).kept for answer in self._usage.answers.values())
        if tasks and name != DEFAULT:
            remedy = f"delete them first; `collect list --tenant {name}` names them"
            raise refuse(409, "has-tasks", f"the tenant {name} still has tasks, {tasks:,} in all: {remedy}")
        access = self._host.access
        revoked = [
            msgspec.structs.replace(record, withdrawn=True)
            for record in access.all(time.time())
            if record.tenant == name
        ]
        if revoked:
            await keep(self._host.membership, lambda enrollment: enrollment.share(access, *revoked))
        await self._host.settings.update({TENANTS.prefix + name: None}, who=who)
        return tenant


def _checked(name: str, given: dict[str, Any]) -> TenantPolicy:
    problems, known = Problems(), TenantPolicy.__struct_fields__
    table = {key: value for key, value in given.items() if value is not None or key not in known}
    policy = TENANTS.read(name, table, problems)
    for item in problems.items:
        item.pointer = item.pointer.removeprefix(f"/{name}")
    for key in ("storage", *GRANTS) if name == DEFAULT else ():
        if table.get(key):
            problems.add(
                f"/{key}",
                "has no meaning, because the tenant default is not isolated",
                remedy="create another tenant",
            )
    if policy is None or problems.items:
        raise invalid(problems.items, "the tenant")
    return policy
