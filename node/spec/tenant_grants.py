"""Which folders and secrets the tasks of an isolated tenant may use. Used both to check a task and to run it.

Every tenant that an admin has created is isolated, except `default`. The check writes `isolated = true` into its tasks.
So a node that has not heard of the tenant yet cannot mistake them for tasks that may use everything.
"""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from collect_node.schema.access import TenantPolicy
from node.spec.model import SpecContext

DEFAULT = "default"
"""The name of a tenant, and of a root."""


def get_tenant_folder(tenant: str) -> str:
    """Return the tenant's folder, relative to the node's default root."""
    return f"tenants/{tenant}"


def list_tenant_folders(tenant: str, policy: TenantPolicy, folders: Mapping[str, str | Path]) -> dict[str, Path]:
    """Map each root of the tenant to its folder. The tenant's own folder replaces the default root."""
    granted = {name: Path(folders[name]) for name in policy.roots if name in folders}
    if DEFAULT in folders:
        granted[DEFAULT] = Path(folders[DEFAULT], get_tenant_folder(tenant))
    return granted


def owns_secret(tenant: str, name: str) -> bool:
    return name.startswith(f"{tenant}.")


def may_use_secret(tenant: str, policy: TenantPolicy, name: str) -> bool:
    return owns_secret(tenant, name) or name in policy.secrets


def restrict_context(tenant: str, policy: TenantPolicy, context: SpecContext) -> SpecContext:
    """Return the context without other tenants' roots and secrets, so that no error names them."""
    secrets = frozenset(name for name in context.secrets if may_use_secret(tenant, policy, name))
    return msgspec.structs.replace(
        context,
        tenant=tenant,
        roots={name: shared for name, shared in context.roots.items() if name in (DEFAULT, *policy.roots)},
        folders={name: str(folder) for name, folder in list_tenant_folders(tenant, policy, context.folders).items()},
        secrets=secrets,
        bindings=[binding for binding in context.bindings if binding[0] in secrets],
    )


def explain_grant(tenant: str, key: str, value: str) -> str:
    return f"an admin of the mesh allows it with `collect tenant set {tenant} {key}+={value}`"
