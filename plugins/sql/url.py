"""Parses the URL of a database, and finds the dialect that its scheme names."""

import functools
import logging
import re
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from collect_node._data.types import Field
from collect_node._plugin.context import RaiseAlert, RenewedSecret
from collect_node._plugin.hosts import is_loopback
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import CollectError, Permanent, Retryable
from collect_node.schema.connections import TlsFiles
from plugins.catalog.entry_points import read_entry_points
from plugins.shared.network.net import CA_REMEDY, DIRECT, Route, describe_os_error, explain_certificate_error
from plugins.shared.network.tls import load_tls_files
from plugins.sql.database import (
    ALIAS,
    Database,
)

ENTRY_POINTS = "collect_node.sql_dialects"
SUBQUERY_SUFFIX = f") AS {ALIAS}"
"""Follows a query, which is put in parentheses so that it can only be one statement that returns rows."""
_UNTRUSTED_REMEDY = (
    *CA_REMEDY,
    "; to encrypt without this check, ",
    Phrase("tls-on", 'set tls = "on" and remove the parameters of the URL'),
)
_READD = "add the connection again with --option tls={}"

Tls = Literal["off", "auto", "on", "verify"]
_STRICTNESS = ("auto", "off", "on", "verify")

_MODES: dict[str, Tls] = {
    **dict.fromkeys(("disable", "disabled"), "off"),
    **dict.fromkeys(("allow", "prefer", "preferred"), "auto"),
    **dict.fromkeys(("require", "required"), "on"),
    **dict.fromkeys(("verify-ca", "verify-full", "verify_ca", "verify_identity"), "verify"),
}
_TLS_PARAMETERS: dict[str, dict[str, Tls]] = {
    **dict.fromkeys(("sslmode", "ssl-mode", "ssl_mode"), _MODES),
    "ssl": {"true": "on", "require": "on", "false": "off", '{"rejectunauthorized":true}': "verify"},
    "sslaccept": {"strict": "verify", "accept_invalid_certs": "on"},
    "sslrootcert": {"system": "verify"},
    # The driver lacks channel binding. A verified certificate gives the same protection against impostors.
    "channel_binding": {"disable": "auto", "prefer": "auto", "require": "verify"},
}
"""Parameter of a URL -> its values, each with the `tls` that it asks for. None of them names a file of the node."""
_CHAIN_ONLY_MODES = frozenset({"require", "required", "verify-ca", "verify_ca"})
"""With the CA of a connection, these modes check the certificate but not the server's name, as in psql and mysql."""
ServerRole = Literal["primary", "standby"]
_ROLES: dict[str, tuple[ServerRole, ...]] = {
    "any": (),
    **dict.fromkeys(("primary", "read-write"), ("primary",)),
    **dict.fromkeys(("standby", "read-only"), ("standby",)),
    "prefer-standby": ("standby", "primary"),
}
"""The values of libpq's `target_session_attrs`; see `DatabaseUrl.roles`."""
_OTHER_PARAMETERS = {
    "connect_timeout": (r"[0-9]{1,3}", "seconds, up to 999"),
    "application_name": (r"[A-Za-z0-9 _.-]{0,50}", "up to 50 letters, digits, spaces and _.-"),
    "charset": (r"utf8(mb4)?", "utf8mb4"),
    "pgbouncer": (r"true|false", "true or false"),
    "socket": (r"/[^\x00-\x1f]+", "the absolute path of a Unix socket"),
    "target_session_attrs": ("|".join(_ROLES), ", ".join(_ROLES)),
    "supa": (r"[\w.-]*", "a label"),  # Supabase adds it, and it means nothing to the server
}
"""Parameter of a URL -> the pattern of its value, and that in words."""


class Dialect(msgspec.Struct, frozen=True, kw_only=True):
    """A kind of database. An entry point in the group `collect_node.sql_dialects` names each one.

    Every node loads the modules of all dialects, so such a module must import its driver only when it connects.
    """

    schemes: tuple[str, ...]
    """The schemes of its URLs, in lower case. Messages show the first one."""
    create_database: Callable[["ConnectionSettings"], Database]
    """Returns a connection that is not open yet."""
    port: int = 0
    """The default port of the server. 0: the database is a file, and its URL has the form `scheme:root:path`."""
    is_default_for_path: bool = False
    """Whether the option `path`, which has no scheme, names a file of this dialect."""
    suffixes: tuple[str, ...] = ()
    """A `path` that ends in one of these names a file of this dialect instead."""
    case_sensitive: bool = False
    """Whether two tables may have names that differ only in case."""
    has_schemas: bool = False
    """Whether a database consists of schemas. Its `Database` then has a `default_schema`."""
    has_standbys: bool = False
    """Whether a URL may list several servers. Its `Database` then implements `is_standby`."""
    reserved_prefixes: tuple[str, ...] = ()
    """Prefixes of table names that the database keeps for itself, in lower case."""
    choose_column: Callable[[Field], Field] | None = None
    """Returns the column that a sink would create for a field, as far as that is known without a connection."""
    row_encoding: str = ""
    """See `Database.row_encoding`."""

    @property
    def prefix(self) -> str:
        return self.schemes[0] + ("://" if self.port else ":")

    @property
    def example_url(self) -> str:
        return self.prefix + ("user@host/database" if self.port else "root:path")


@functools.cache
def load_dialects() -> tuple[Dialect, ...]:
    """Load the installed dialects. Our own come first, so no other package can take over their schemes."""
    dialects = []
    for point in read_entry_points(ENTRY_POINTS):
        try:
            dialect = point.load()
            if not isinstance(dialect, Dialect):
                raise TypeError(f"{point.value} is not a Dialect")
            dialects.append(dialect)
        except Exception as error:  # noqa: BLE001 -- a broken package must not disable the other dialects
            logging.getLogger(__name__).warning("the SQL dialect %s does not load: %r", point.name, error)
    return tuple(dialects)


def list_example_urls() -> list[str]:
    return [dialect.example_url for dialect in load_dialects()]


class DatabaseUrl(msgspec.Struct, frozen=True, kw_only=True):
    """A database. `path`: its file, if it is one; the other fields are for servers.

    `other_servers`: the hosts and ports to try after the first. `roles`: the roles that the server may have, the
    preferred one first; empty for any. `tls` and the fields after it come from the parameters of the URL.
    """

    dialect: Dialect
    path: str = ""
    host: str = ""
    port: int = 0
    other_servers: tuple[tuple[str, int], ...] = ()
    roles: tuple[ServerRole, ...] = ()
    user: str = ""
    database: str = ""
    tls: Tls = "auto"
    connect_timeout: int = 0
    application_name: str = ""
    socket: str = ""
    is_chain_enough: bool = False
    has_pooler: bool = False
    """The user says that a pooler shares the sessions. Otherwise each connection finds that out."""

    @property
    def server(self) -> str:
        return self.socket or ",".join(f"{host}:{port}" for host, port in ((self.host, self.port), *self.other_servers))

    def split_servers(self) -> list["DatabaseUrl"]:
        """Return a URL for each of the servers."""
        servers = ((self.host, self.port), *self.other_servers)
        return [msgspec.structs.replace(self, host=host, port=port, other_servers=()) for host, port in servers]

    def __str__(self) -> str:
        """Name the database for error messages."""
        return self.path or self.server + (f"/{self.database}" if self.database else "")


class InvalidParameter(ValueError):
    """The error for a parameter of a URL. Its message lists what is allowed."""


class PasswordInUrl(ValueError):
    """The URL contains the password."""


@functools.lru_cache(64)
def parse_database_url(url: str) -> DatabaseUrl:
    """Parse a URL. Raises ValueError with a message for the user."""
    scheme, colon, rest = url.partition(":")
    if scheme == "jdbc":
        raise ValueError("is a JDBC URL; remove `jdbc:` and the driver's parameters, and put the user before the host")
    dialect = next((dialect for dialect in load_dialects() if scheme.lower() in dialect.schemes), None)
    if not colon or dialect is None:
        *others, last = (dialect.prefix for dialect in load_dialects())
        raise ValueError(f"must begin with {', '.join(others)} or {last}")

    if dialect.port:
        return _parse_server_url(url, dialect)
    if not rest or rest.startswith("/"):
        raise ValueError(f"must name a file{Phrase('node-only', ' below a root')}, as {dialect.example_url}")
    return DatabaseUrl(dialect=dialect, path=rest)


def _parse_server_url(url: str, dialect: Dialect) -> DatabaseUrl:
    form = "must have the form scheme://user@host:port/database"
    parts = urlsplit(url)
    if parts.password is not None:
        raise PasswordInUrl

    try:
        listed = [urlsplit(f"//{server}") for server in parts.netloc.rpartition("@")[2].split(",")]
        servers = [(server.hostname or "", server.port or dialect.port) for server in listed]
    except ValueError:
        raise ValueError(form) from None
    if not all(host for host, _ in servers) or parts.fragment:
        raise ValueError(form)
    if not parts.username:
        raise ValueError(f"must name the user, as in {dialect.example_url}")

    parameters, tls = _read_parameters(parts.query)
    modes = {value.lower() for name, value in parameters.items() if _TLS_PARAMETERS.get(name) is _MODES}
    has_several_servers = len(servers) > 1
    roles = _ROLES[parameters.get("target_session_attrs", "primary" if has_several_servers else "any")]
    if (has_several_servers or roles) and not dialect.has_standbys:
        raise ValueError("must name one host; only PostgreSQL allows several, and target_session_attrs")

    return DatabaseUrl(
        dialect=dialect,
        host=servers[0][0],
        port=servers[0][1],
        other_servers=tuple(servers[1:]),
        roles=roles,
        user=unquote(parts.username),
        database=unquote(parts.path[1:]),
        tls=tls,
        connect_timeout=int(parameters.get("connect_timeout", 0)),
        application_name=parameters.get("application_name", ""),
        socket=parameters.get("socket", ""),
        has_pooler=parameters.get("pgbouncer", "").lower() == "true",
        is_chain_enough=bool(modes) and modes <= _CHAIN_ONLY_MODES,
    )


def _read_parameters(query: str) -> tuple[dict[str, str], Tls]:
    """Check the parameters of a URL against the allow lists. Returns them, and the encryption that they ask for."""
    pairs = [(name.lower(), value) for name, value in parse_qsl(query, keep_blank_values=True)]
    tls: Tls = "auto"
    for name, value in pairs:
        if name == "password":
            raise PasswordInUrl
        if name in _TLS_PARAMETERS:
            wanted = _TLS_PARAMETERS[name].get(value.lower())
            if wanted is None:
                raise InvalidParameter(f"allows only these values for {name}: {', '.join(_TLS_PARAMETERS[name])}")
            tls = choose_tls_mode(tls, wanted)
        elif name not in _OTHER_PARAMETERS:
            known = ", ".join([*_TLS_PARAMETERS, *_OTHER_PARAMETERS])
            raise InvalidParameter(f"has the unsupported parameter {name!r}; remove it. Supported are: {known}")
        elif not re.fullmatch(_OTHER_PARAMETERS[name][0], value):
            raise InvalidParameter(f"allows only this for {name}: {_OTHER_PARAMETERS[name][1]}")
    return dict(pairs), tls


def choose_tls_mode(first: Tls, second: Tls) -> Tls:
    """Choose between two settings. Any setting wins over "auto", and the safer of two others wins."""
    return max(first, second, key=_STRICTNESS.index)


class ConnectionSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How to connect to a database. `timeout`: seconds that one statement may take.

    `address`: the host's address, if `[network]` has checked it. `file`: where `url.path` is on this machine.
    `target`: names the tables that a sink writes. Without a target, a file is neither created nor changed.
    `inspected_target`: the `target` of a sink that only reads its tables on this connection.
    `renewed_password`: takes the place of `password`, if that comes from a command.
    `route`: the SSH tunnel and the TLS files of a named connection. `is_named`: it is such a connection.
    `may_run_user_sql`: the session keeps the server's dialect of SQL, for a query or a script of the user.
    `replication`: the connection will read the server's log. `alert`: tells the user that a file is locked.
    `allow_hidden_rows`: row-level security may hide rows; see `plugins.shared.reading.row_security`.
    `excludes_child_rows`: the rows of tables that inherit from a sink's table are not its own; they have their copies.
    """

    url: DatabaseUrl
    address: str = ""
    file: Path = Path()
    password: str = ""
    renewed_password: RenewedSecret[str] | None = None
    tls: Tls = "auto"
    timeout: float = 600.0
    target: str = ""
    inspected_target: str = ""
    route: Route = DIRECT
    is_named: bool = False
    may_run_user_sql: bool = False
    replication: bool = False
    alert: RaiseAlert | None = None
    allow_hidden_rows: bool = False
    excludes_child_rows: bool = False

    def __post_init__(self) -> None:
        tls = choose_tls_mode(self.tls, self.url.tls)
        if self.route.tls and self.route.tls.ca and self.url.tls != "off":
            tls = "verify"
        msgspec.structs.force_setattr(self, "tls", "off" if self.url.socket else tls)

    @property
    def allows_clear_password(self) -> bool:
        """Whether the server may get the password in clear text without TLS. A Unix socket has `tls` "off"."""
        return self.tls == "off" or self.route.tunnel is not None or is_loopback(self.address or self.url.host)

    async def fetch_password(self) -> str:
        """Return the password for a new connection. Raises CollectError if its command fails."""
        return self.password if self.renewed_password is None else await self.renewed_password.fetch()

    def create_database(self) -> Database:
        """Create a connection that is not open yet."""
        return self.url.dialect.create_database(self)


class _NamedContext(ssl.SSLContext):
    """Asks the server for `name`, although the driver knows only an address."""

    name: str

    def wrap_bio(self, *given: Any, **named: Any) -> ssl.SSLObject:
        return super().wrap_bio(*given, **{**named, "server_hostname": self.name})


def create_tls_context(settings: ConnectionSettings) -> ssl.SSLContext:
    """Create the TLS context. Only "verify" checks the certificate and the name of the server."""
    context = _NamedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.name = settings.url.host
    files = settings.route.tls or TlsFiles()
    if settings.tls != "verify":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif files.ca and settings.url.is_chain_enough:
        context.check_hostname = False
    load_tls_files(context, files)
    return context


def build_clear_password_error(settings: ConnectionSettings) -> Permanent:
    """Build the error for a server without TLS that asks for the password in clear text."""
    allow = Phrase("tls-off", 'set tls = "off"')
    return Permanent(
        f"the server {settings.url.server} asks for the password in clear text without TLS, so it was not sent; "
        "turn on TLS or password hashing on the server, or, if you trust the network, "
        f"{_READD.format('off') if settings.is_named else allow}",
        code="tls",
    )


def build_unreachable_error(settings: ConnectionSettings, error: BaseException) -> CollectError:
    """Build the error for a server that does not answer, or does not meet the `tls` setting."""
    url = settings.url
    where = url.server
    has_own_ca = settings.route.tls is not None and bool(settings.route.tls.ca)
    is_set_by_connection = settings.is_named and url.tls == "auto" and not has_own_ca
    unchecked = (*CA_REMEDY, f"; to encrypt without this check, {_READD.format('on')}")
    untrusted = explain_certificate_error(where, error, unchecked if is_set_by_connection else _UNTRUSTED_REMEDY)
    if untrusted is not None:
        return untrusted

    if "SSL" in str(error) and settings.tls in ("on", "verify"):
        reason = "it does not encrypt connections"
        remedy = str(Phrase("tls-required", f'the task asks for it with tls = "{settings.tls}", or in its URL'))
        if is_set_by_connection:
            remedy = f"turn on TLS on the server, or, if you trust the network, {_READD.format('auto')}"
    else:
        reason = (isinstance(error, OSError) and describe_os_error(error)) or str(error) or "no answer"
        remedy = "check the host and the port in the URL, and that the server runs"
        if url.socket:
            remedy = "check that the server runs on this host, or name its host in the URL"
    return Retryable(f"cannot connect to the server {where}: {reason}; {remedy}", code="unreachable")


def strip_query_wrapper(text: str) -> str:
    """Remove the SQL that the source wraps around the user's query from a server's error message."""
    return text.partition(f"\n{SUBQUERY_SUFFIX}")[0]
