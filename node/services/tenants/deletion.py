"""Deletes a tenant, so that a later tenant of the same name inherits nothing.

A deletion is one revision of the settings. It removes the tenant and all settings about it, and stores the time as the
*epoch* of the name. Invariant: a tenant reaches nothing that was made under an earlier epoch of its name.

Each node does the rest when it learns of the epoch, so a node that was away needs no special treatment:

- Tokens, secrets, connections and sites record the epoch under which they were made; tasks and alerts have a time.
  `Service.purge_tenants` removes those of earlier epochs.
- Locks, cache entries and daily usage have the epoch in their keys, and expire. The audit log stays for the mesh.
- `Service.forget_tenant` drops what a node holds alone, such as counters and recent events.
- The tenant's folder is moved out of reach. Its files are not deleted.

A region that is cut off may accept tasks for the tenant after the epoch. These remain, and `node.services.conflicts`
lists them. The name cannot be used again until that region is back and they are deleted.
"""

import contextlib
from pathlib import Path
from typing import Any

from collect_node.platform.files import path_exists
from collect_node.plurals import abbreviate_names
from node.base.clock import read_wall_ms
from node.config.setting import TENANT_EPOCHS, TENANTS
from node.service import ServiceHost
from node.spec.tenant_grants import DEFAULT, get_tenant_folder

DELETED_FOLDER = ".deleted"
"""Holds the folders of deleted tenants, beside those of the tenants. No tenant can have this name."""
MAX_NAMED = 5
"""How many things of one kind a description names."""


class TenantDeletions:
    """Deletes tenants with all that they own.

    `blocked`: tenant -> why this node cannot serve it. The folder of its predecessor is still in its place.
    """

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._applied: dict[str, int] = {}
        self.blocked: dict[str, str] = {}

    def describe_owned(self, tenant: str) -> list[str]:
        """Name what the deletion of a tenant removes, one phrase for each kind, such as "sites (north, south)"."""
        owned = {kind: names for service in self._host.services for kind, names in service.list_owned(tenant).items()}
        owned["settings"] = list(self._plan_setting_changes(tenant))
        ordered = {kind: sorted(set(names)) for kind, names in owned.items()}
        return [f"{kind} ({abbreviate_names(names, MAX_NAMED)})" for kind, names in ordered.items() if names]

    def _plan_setting_changes(self, tenant: str) -> dict[str, Any]:
        settings = self._host.settings
        changes = {}
        for setting in settings.declared.values():
            if setting.drop_tenant is not None:
                for name, value in settings.get_all_values(setting).items():
                    if (remainder := setting.drop_tenant(name, value, tenant)) != value:
                        changes[setting.prefix + name] = remainder
        changes.pop(TENANTS.prefix + tenant, None)
        return changes

    async def delete_tenant(self, tenant: str, who: str) -> None:
        """Delete a tenant on all nodes. Raises Refused."""
        settings = self._host.settings
        epoch = max(read_wall_ms(), settings.get_tenant_epoch(tenant)) + 1
        changes = {TENANTS.prefix + tenant: None, TENANT_EPOCHS.prefix + tenant: epoch}
        await settings.update(self._plan_setting_changes(tenant) | changes, who=who)
        await self.purge_records()

    def apply_epochs(self) -> None:
        """Clear this node of the tenants whose deletion is new to it. Call it before the policies are applied."""
        for tenant, epoch in self._host.settings.get_all_values(TENANT_EPOCHS).items():
            if self._applied.get(tenant) == epoch:
                continue
            for service in self._host.services:
                service.forget_tenant(tenant)
            try:
                if (root := self._host.roots.folders.get(DEFAULT)) is not None:
                    _retire_folder(root / get_tenant_folder(tenant), epoch)
            except OSError as error:
                problem = f"cannot move the folder of the deleted tenant {tenant} ({error.strerror})"
                self.blocked[tenant] = f"this node {problem}; move {get_tenant_folder(tenant)} away yourself"
            else:
                self._applied[tenant] = epoch
                self.blocked.pop(tenant, None)

    async def purge_records(self) -> None:
        """Have each service remove the records of deleted tenants. Raises Refused."""
        if epochs := self._host.settings.get_all_values(TENANT_EPOCHS):
            for service in self._host.services:
                await service.purge_tenants(epochs)


def _retire_folder(folder: Path, epoch: int) -> None:
    """Move a folder to `.deleted/NAME-EPOCH`, once for all nodes that share the root. Raises OSError."""
    destination = folder.parent / DELETED_FOLDER / f"{folder.name}-{epoch}"
    marker = destination.with_name(f".{destination.name}")  # outlasts the destination, which the user may delete
    if path_exists(marker):
        return
    if not path_exists(destination):
        _move_folder(folder, destination)
    with contextlib.suppress(OSError):  # the next start tries again
        marker.touch()


def _move_folder(folder: Path, destination: Path) -> None:
    try:
        if not folder.is_symlink():
            folder.mkdir(parents=True, exist_ok=True)
            (folder / DELETED_FOLDER).touch()  # no rename replaces a destination that is not empty
        destination.parent.mkdir(exist_ok=True)
        folder.rename(destination)
    except OSError:
        if path_exists(folder) and not path_exists(destination):
            raise
