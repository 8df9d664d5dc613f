"""Decides which connections to a database get the strongest `tls` that works, and words the result.

With `tls = "auto"`, a login goes on without TLS if the server, or somebody in between, says that it has none. So a
connection that has worked with TLS when it was added requires TLS from then on, also if it is added again.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from collect_node._plugin.hosts import is_loopback
from collect_node.schema.connections import ConnectionInfo, ConnectionSpec
from plugins.catalog.traits import TRAITS

_STORED = {
    "on": "stored tls=on: the connection now requires TLS. The server's certificate could not be verified, so it is "
    "not checked; to check it, add the connection with --tls-ca",
    "verify": "stored tls=verify: the connection now requires TLS, and a valid certificate for the server's name",
}
"""The values that are stored, the weaker one first, each with its note."""
NO_LOGIN_NOTE = "no login has worked, so the connection does not require TLS; add it again once its test passes"


def may_require_tls(info: ConnectionInfo) -> bool:
    """Check whether a connection reaches a database over the network, and leaves the choice of TLS to the server."""
    if not TRAITS[info.plugin].has_dialect or info.ssh or "tls" in info.options or "ca" in info.tls:
        return False
    from plugins.sql.url import parse_database_url

    try:
        url = parse_database_url(info.url)
    except ValueError:  # the URL of a database file, or of a dialect that only other nodes have
        return False
    is_local = url.path or url.socket or all(is_loopback(server.host) for server in url.split_servers())
    return url.tls == "auto" and not is_local


def choose_common_tls(strongest: Iterable[str]) -> str:
    """Return the strongest `tls` that suits all nodes, given the strongest of each; "" if there is none to store."""
    modes = set(strongest)
    return next((tls for tls in _STORED if tls in modes), "") if modes <= _STORED.keys() else ""


def choose_kept_tls(info: ConnectionInfo, before: ConnectionInfo) -> str:
    """Return the `tls` that a connection takes from the one that it replaces, or "". `before` needs its `tls_mode`.

    A new trial would not do, because it fails with a wrong password, and somebody in between can make it find no TLS.
    """
    if before.tls_mode in _STORED and before.place == info.place and may_require_tls(info):
        return str(before.tls_mode)
    return ""


def require_tls(spec: ConnectionSpec, tls: str, *, is_kept: bool = False) -> tuple[ConnectionSpec, str]:
    """Return the connection with a result of `choose_common_tls` or `choose_kept_tls`, and a note for the user."""
    note = _STORED[tls]
    if is_kept:
        note = f"kept tls={tls}, so the connection still requires TLS; to change that, add it with --option tls=MODE"
    return replace(spec, options=spec.options | {"tls": tls}), note
