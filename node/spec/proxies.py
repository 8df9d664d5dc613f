"""Checks the option `proxy` of a source, which names a connection of its own kind; see `connections.build_proxy`."""

import re
from typing import TYPE_CHECKING

from collect_node.plugin import InvalidOption
from collect_node.schema.connections import NAME_PATTERN, ConnectionInfo
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.connections import make_connection_key
from node.spec.problems import SpecProblems, suggest_closest_word
from node.spec.tenant_grants import DEFAULT, UPSTREAM
from plugins.catalog.traits import get_proxy_name

if TYPE_CHECKING:
    from node.spec.plugins import PluginChecker


def _find_proxied_sources(spec: TaskSpec) -> dict[str, PluginTable]:
    """Return the task's source and the source of its list of targets, by JSON pointer, if they name a proxy."""
    tables = {"/source": spec.source}
    if spec.targets is not None and spec.targets.source:
        tables["/targets/source"] = spec.targets.source
    return {pointer: table for pointer, table in tables.items() if get_proxy_name(table)}


def format_add_command(name: str, tenant: str) -> str:
    """Return the command that adds or replaces a proxy."""
    option = "" if tenant == DEFAULT else f" --tenant {tenant}"
    return f"collect connections add {name} URL --proxy{option}"


def check_proxies(spec: TaskSpec, plugins: "PluginChecker", problems: SpecProblems) -> None:
    """Report each option `proxy` that does not name a proxy of the task's tenant, or that its source cannot use."""
    for pointer, table in _find_proxied_sources(spec).items():
        if problems.has_error_at(f"{pointer}/proxy"):
            continue
        try:
            _check_proxy(spec, table, plugins)
        except InvalidOption as error:
            problems.add(f"{pointer}/proxy", error.message, allowed=error.allowed, remedy=error.remedy)


def _check_proxy(spec: TaskSpec, table: PluginTable, plugins: "PluginChecker") -> None:
    name = get_proxy_name(table)
    if spec.sites is not None or spec.tenant == UPSTREAM:
        remedy = "remove it, and set [network] proxy in the node.toml of each site"
        raise InvalidOption("proxy", "cannot be used in a task with `sites`", remedy=remedy)
    # The value is not quoted, because it is probably a URL with a password.
    if not re.fullmatch(NAME_PATTERN, name):
        remedy = f'run `{format_add_command("NAME", spec.tenant)}`, and write proxy = "NAME"'
        raise InvalidOption("proxy", "must be the name of a connection, not an address", remedy=remedy)

    proxy = plugins.find_connection(make_connection_key(spec.tenant, name))
    if proxy is None:
        connections = plugins.context.connections.values()
        known = sorted(info.name for info in connections if info.tenant == spec.tenant and info.proxy)
        remedy = f"an admin of the whole mesh can add it: {format_add_command(name, spec.tenant)}"
        raise InvalidOption(
            "proxy",
            f"the tenant {spec.tenant} has no proxy {name!r}",
            allowed=known,
            remedy=suggest_closest_word(name, known, remedy),
        )

    server = None
    if "connection" in table:
        server = plugins.find_connection(make_connection_key(spec.tenant, str(table["connection"])))
    require_usable_proxy(proxy, server)


def require_usable_proxy(proxy: ConnectionInfo, server: ConnectionInfo | None) -> None:
    """Check that a source can use a connection as its proxy.

    Each job checks this again, because the connections may have been replaced since the task was submitted.

    Args:
        proxy: The connection that the option `proxy` names.
        server: The connection that the option `connection` names, if there is one.

    Raises:
        InvalidOption: `proxy` is not a proxy, or `server` has an SSH tunnel.

    """
    if not proxy.proxy:
        raise InvalidOption(
            "proxy",
            f"the connection {proxy.name!r} is not a proxy",
            remedy=f"an admin of the whole mesh can add one: {format_add_command('NAME', proxy.tenant)}",
        )
    if server is not None and server.ssh:
        raise InvalidOption(
            "proxy",
            f"cannot be combined with the SSH tunnel of the connection {server.name!r}",
            remedy="remove the proxy, or add the connection again without --ssh",
        )
