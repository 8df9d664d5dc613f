"""What a list of targets changes before a copy starts: which passwords its hosts get, and what they may reach."""

import os
from typing import Any

from msgspec.structs import replace

from node.commands.logins.passwords import read_pgpass_entries
from node.config.config import NetworkConfig
from node.execution.host.secrets import VARIABLE_PREFIX
from node.spec.target_templates import has_variable_host
from node.spec.targets import name_login_secret
from plugins.shared.network.net import METADATA_NETWORKS

Table = dict[str, Any]


def confine_network(network: NetworkConfig, task: Table, denied: tuple[str, ...]) -> NetworkConfig:
    """Keep the hosts of a list from the metadata services of clouds, and from the addresses that node.toml denies.

    Otherwise a command reaches all addresses.
    """
    if has_variable_host(task.get("source")):
        return replace(network, deny=(*denied, *METADATA_NETWORKS))
    return network


def export_logins(source: Table) -> None:
    """Give the workers the passwords of ~/.pgpass that name their host; see `list_login_secrets`."""
    if str(source.get("url")).startswith("postgres") and "password" not in source:
        for *login, password in reversed(read_pgpass_entries()):
            os.environ[VARIABLE_PREFIX + name_login_secret(login)] = password or ""
