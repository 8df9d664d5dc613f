"""Which folders and secrets the tasks of an isolated tenant may use. Used both to check a task and to run it.

Every tenant that an admin has created is isolated, except `default`. The check writes `isolated = true` into its tasks.
So a node that has not heard of the tenant yet cannot mistake them for tasks that may use everything.

At a site, the tasks of the main mesh belong to the tenant `upstream`. It has no folder and no secrets of its own, and
reaches no public address. Its policy comes from node.toml, and `secrets` there also names connections and programs.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from collect_node.schema.access import TenantPolicy
from node.spec.model import SpecContext

DEFAULT = "default"
"""The name of the default tenant, and of the default root."""
UPSTREAM = "upstream"
"""The tenant of the tasks that the main mesh has assigned to a site. It uses the connections of `default`."""


def list_upstream_grants(
    secrets: Iterable[str], connections: Iterable[str], programs: Iterable[str]
) -> tuple[str, ...]:
    """Encode the secrets, connections and programs that a site allows the tasks of its main mesh, as one list.

    It becomes `secrets` in the policy of the tenant `upstream`. Connections are "NAME@default" and programs are
    "program:NAME", which cannot be mistaken for secrets, as these have no `@` or `:` in their names.
    """
    return (*secrets, *(f"{name}@{DEFAULT}" for name in connections), *(f"program:{name}" for name in programs))


def may_use_connection(policy: TenantPolicy, name: str) -> bool:
    return f"{name}@{DEFAULT}" in policy.secrets


def may_run_program(policy: TenantPolicy, name: str) -> bool:
    return f"program:{name}" in policy.secrets


def qualify_tenant(tenant: str, epoch: int) -> str:
    """Return "TENANT.EPOCH" for use in keys, which sets a tenant apart from deleted ones of the same name.

    With the epoch 0, it is the plain name.
    """
    return f"{tenant}.{epoch}" if epoch else tenant


def get_tenant_folder(tenant: str) -> str:
    """Return the tenant's folder, relative to the node's default root."""
    return f"tenants/{tenant}"


def list_tenant_folders(tenant: str, policy: TenantPolicy, folders: Mapping[str, str | Path]) -> dict[str, Path]:
    """Map each root of the tenant to its folder. The tenant's own folder replaces the default root."""
    granted = {name: Path(folders[name]) for name in policy.roots if name in folders}
    if DEFAULT in folders and tenant != UPSTREAM:
        granted[DEFAULT] = Path(folders[DEFAULT], get_tenant_folder(tenant))
    return granted


def owns_secret(tenant: str, name: str) -> bool:
    return name.startswith(f"{tenant}.") and tenant != UPSTREAM


def parse_secret_owner(name: str) -> str:
    """Return the tenant in the stored name of a secret (`TENANT.NAME`) or connection (`NAME@TENANT`), or ""."""
    if "@" in name:
        return name.partition("@")[2]
    return name.partition(".")[0] if "." in name else ""


def may_use_secret(tenant: str, policy: TenantPolicy, name: str) -> bool:
    return owns_secret(tenant, name) or name in policy.secrets


def restrict_context(tenant: str, policy: TenantPolicy, context: SpecContext) -> SpecContext:
    """Return the context without other tenants' roots and secrets, so that no error names them."""
    secrets = frozenset(name for name in context.secrets if may_use_secret(tenant, policy, name))
    roots = {name: shared for name, shared in context.roots.items() if name in (DEFAULT, *policy.roots)}
    folders = {name: str(folder) for name, folder in list_tenant_folders(tenant, policy, context.folders).items()}
    bindings = [binding for binding in context.bindings if binding[0] in secrets]
    return msgspec.structs.replace(
        context, tenant=tenant, roots=roots, folders=folders, secrets=secrets, bindings=bindings
    )


def explain_grant(tenant: str, key: str, value: str) -> str:
    if tenant == UPSTREAM:
        flag = f", or gives --allow-connection {value} at each start" if key == "connections" else ""
        return f'to allow it, the owner of the site adds "{value}" to [upstream] {key} in its node.toml{flag}'
    return f"an admin of the mesh allows it with `collect tenant set {tenant} {key}+={value}`"
