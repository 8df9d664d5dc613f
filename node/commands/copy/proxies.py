"""Gives a copy its proxy. Unlike a node, the command also takes the proxy's URL in the place of a name."""

import re

from collect_node.schema.connections import NAME_PATTERN, ConnectionSpec
from collect_node.schema.spec import PluginTable
from node.commands.logins.local_connections import check_local_connection, find_connection
from node.commands.terminal.failures import UsageError
from node.spec.connections import Connection
from node.spec.targets import get_list_source
from plugins.catalog.traits import get_proxy_name


def resolve_proxies(task: PluginTable) -> list[Connection]:
    """Return the proxies of a task that has not been checked yet, and replace each URL of a proxy by a name.

    The password of a proxy thus never becomes part of the task. An unknown name is left to the check of the task.

    Raises:
        UsageError: A URL is not that of a proxy.

    """
    proxies = []
    for source in (task.get("source"), get_list_source(task)):
        if not isinstance(source, dict):
            continue
        # A source that leaves its plugin to its connection has none yet.
        given = get_proxy_name({"plugin": "http"} | source)
        if not given:
            continue

        if re.fullmatch(NAME_PATTERN, given):
            proxy = find_connection(given)
        else:
            proxy = _build_proxy(given)
            source["proxy"] = proxy.info.name
        if proxy is not None:
            proxies.append(proxy)
    return proxies


def _build_proxy(url: str) -> Connection:
    """Build a connection that is named after the host and the port of the URL, such as `example-org-3128`."""
    if "://" not in url:
        raise UsageError("proxy: write a URL, such as http://user:password@host:3128 or socks5://host:1080")
    spec = check_local_connection("proxy", ConnectionSpec(url=url, proxy=True)).spec
    server = spec.url.partition("://")[2].rpartition("@")[2]
    return check_local_connection("-".join(re.findall(r"[A-Za-z0-9]+", server))[-63:].lstrip("-"), spec)
