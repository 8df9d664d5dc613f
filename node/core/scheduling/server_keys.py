"""Derives the keys that a task has without stating them: one for each of its servers, and one for each login there.

A failure belongs to one of them. So a dead host holds back only its own tasks, and a bad credential only the tasks that
use it, even if they share a `rate_key` with others. See `outages`.

The proxy of a source has a key of its own, so a dead proxy holds its tasks whatever hosts they read. The key of a
server includes the proxy too, because a server may be reachable through one proxy and not through another.
"""

import enum
import functools
import hashlib
import re
from array import array
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from collect_node._plugin.errors import CONNECTION_CODES, PROXY_FAILED
from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.protocol.jobs import FailedReport
from node.core.scheduling.eligibility import find_secret_names
from node.spec.connections import make_connection_key
from plugins.catalog.traits import get_proxy_name

_UNAVAILABLE_CODES = (
    "unreachable",
    "connection",
    "network",
    "timeout",
    "server",
    "store",
    "http-408",
    "http-5",
    PROXY_FAILED,
)
"""Beginnings of the codes with which a retryable error says that a server is down."""
_LOGIN_CODES = frozenset({"credentials", "access", "secret-command", "sign-in", "http-401", "http-403"})
_SERVER_ERROR = re.compile(r"HTTP Error 5\d\d|5\d\d Server Error|Server error '5\d\d|ClientResponseError: 5\d\d")
"""A 5xx in the words of urllib, requests, httpx and aiohttp. The exceptions of a Python function have no code."""
_LOGIN_ERROR = re.compile(r"HTTP Error 401|401 Client Error|Client error '401|Error: 401|invalid_(grant|client)")
"""A 401 in the words of HTTP libraries, and the refusals of OAuth 2.0, which have status 400 (RFC 6749, 5.2)."""
_URL_HOST = re.compile(r"[\w+]+://(?:[^/?#]*@)?([^/?#]+)")


class ServerError(enum.Enum):
    """The kinds of errors that may concern all tasks of a server, and not only the one that has met them."""

    UNAVAILABLE = enum.auto()
    """The server cannot be reached, or answers with a 5xx."""
    REFUSED_LOGIN = enum.auto()


class ServerKey(NamedTuple):
    """Identifies a server, or a login at a server, that tasks of one tenant use.

    Attributes:
        tenant: A digest of the tenant's name.
        side: "proxy", "source" or "sink".
        server: A digest of the server's address.
        login: A digest of the names of the credentials, or 0 for the server itself.

    """

    tenant: int
    side: str
    server: int
    login: int = 0

    @property
    def task_side(self) -> str:
        """The side of the task that uses this server, as in `Fault.side`. A proxy belongs to the "source"."""
        return "source" if self.side == "proxy" else self.side

    def belongs_to(self, tenant: str) -> bool:
        return self.tenant == _hash_names(tenant)


class _SourceOnly(msgspec.Struct):
    source: PluginTable


_decode_source = msgspec.json.Decoder(_SourceOnly).decode


def derive_server_keys(tenant: str, spec: TaskSpec) -> list[ServerKey]:
    """Return a key for each server and login of a task, in the order of their use: proxy, source, sink.

    Several sinks count as one server.
    """
    keys = []
    if proxy := get_proxy_name(spec.source):
        keys.append(ServerKey(_hash_names(tenant), "proxy", _hash_names(proxy)))
    for side in ("source", "sink"):
        key = ServerKey(_hash_names(tenant), side, _hash_names(name_server(spec, side)))
        keys.append(key)
        if login := hash_login(tenant, spec, side):
            keys.append(key._replace(login=login))
    return keys


def hash_login(tenant: str, spec: TaskSpec, side: str) -> int:
    """Return a digest of the names of the credentials that one side uses, or 0 if it uses none."""
    credentials = list_credentials(tenant, spec, side)
    return _hash_names(*credentials) if credentials else 0


def map_source_servers(indices: Sequence[int], specs: Iterable[bytes]) -> "array[int] | None":
    """Return `ServerKey.server` of each task's source, by the task's index. None if all have the same."""
    addresses = [_name_route(task.source) for task in map(_decode_source, specs)]
    if len(set(addresses)) == 1:
        return None

    servers = array("Q", [0]) * (max(indices) + 1)
    for index, address in zip(indices, addresses, strict=True):
        servers[index] = _hash_names(address)
    return servers


def name_server(spec: TaskSpec, side: str) -> str:
    """Return the connection, host, function or plugin of one side, as users know it. It contains no credential."""
    if side == "proxy":
        return get_proxy_name(spec.source)
    return ", ".join(map(_name_route, _list_tables(spec, side)))


def list_credentials(tenant: str, spec: TaskSpec, side: str) -> list[str]:
    """Return the names under which the connections and secrets of one side are stored."""
    if side == "proxy":
        return [make_connection_key(tenant, get_proxy_name(spec.source))]
    tables = _list_tables(spec, side)
    connections = [make_connection_key(tenant, table["connection"]) for table in tables if "connection" in table]
    return connections + sorted(find_secret_names(tables))


def classify_failure(report: FailedReport) -> ServerError | None:
    """Return how a failure may concern all tasks of its server, or None if it is the fault of its own task.

    Both backlogs of tasks and lists of targets detect outages with this function.
    """
    if report.fault is None:
        return None
    may_be_local = report.fault.may_be_local

    names_login = report.code in _LOGIN_CODES or bool(_LOGIN_ERROR.search(report.error))
    # A 403 may instead refuse the address of one host, or report a rate limit.
    if names_login and not may_be_local and report.give_up_after is None:
        return ServerError.REFUSED_LOGIN

    names_outage = report.code.startswith(_UNAVAILABLE_CODES) or bool(_SERVER_ERROR.search(report.error))
    if report.retryable and (names_outage or may_be_local):
        return ServerError.UNAVAILABLE
    return None


def may_be_bad_id(report: FailedReport) -> bool:
    """Check whether an error may only mean that one requested id is unknown or private, and not an outage.

    Many servers answer such an id with 500 or 403. Any 5xx in the exception of a Python function counts too.
    """
    return report.code in ("http-500", "http-403") or bool(_SERVER_ERROR.search(report.error))


def has_server_answered(report: FailedReport) -> bool:
    """Check whether a failure is an answer of the server, as opposed to a connection that could not be made."""
    return report.fault is not None and not report.fault.may_be_local


def find_failed_key(keys: Iterable[ServerKey], report: FailedReport) -> ServerKey | None:
    """Return the key whose server was unavailable, or whose login was refused. None for any other error."""
    error = classify_failure(report)
    if error is None or report.fault is None:
        return None
    if report.code == PROXY_FAILED:
        return next((key for key in keys if key.side == "proxy"), None)
    is_refused = error is ServerError.REFUSED_LOGIN
    return next((key for key in keys if key.side == report.fault.side and bool(key.login) == is_refused), None)


def is_connection_failure(code: str) -> bool:
    """Check whether an error code says that a server was unavailable, or has refused the login."""
    return code.startswith(_UNAVAILABLE_CODES) or code in _LOGIN_CODES or code in CONNECTION_CODES


def _list_tables(spec: TaskSpec, side: str) -> list[PluginTable]:
    return [spec.source] if side == "source" else list(spec.sink)


def _name_route(table: PluginTable) -> str:
    address = _find_address(table)
    proxy = get_proxy_name(table)
    return f"{address} through the proxy {proxy}" if proxy else address


def _find_address(table: PluginTable) -> str:
    if "connection" in table:
        return str(table["connection"])

    config = table.get("config")  # the options of a function or a program
    options = table | config if isinstance(config, dict) else table
    for value in (options.get("url"), *options.values()):
        url = _URL_HOST.match(value) if isinstance(value, str) else None
        if url:
            return url[1]

    match table.get("url"):
        case {"secret": str(name)}:
            return name
    return str(options.get("host") or table.get("function") or table.get("program") or table.get("plugin"))


@functools.lru_cache(maxsize=1024)
def _hash_names(*names: str) -> int:
    return int.from_bytes(hashlib.blake2b(ascii(names).encode(), digest_size=7).digest())
