"""The tenants that an admin has created. Each is a setting, so its changes have a history and merge like any other."""

import ipaddress

from collect_node.schema.access import TenantPolicy
from node.config.setting import Setting


def _check(policy: TenantPolicy) -> None:
    if "default" in policy.roots:
        raise ValueError(
            "roots: 'default' holds the folders of all tenants; declare another root in node.toml"
        )
    for network in policy.networks:
        try:
            ipaddress.ip_network(network)
        except ValueError:
            raise ValueError(
                f"networks: {network[:64]!r} is not a network; write it as 10.1.0.0/16"
            ) from None


TENANTS: Setting[TenantPolicy | None] = Setting(
    "tenants.*", TenantPolicy, None, "What a tenant may use. `collect tenant` changes it.", check=_check
)
