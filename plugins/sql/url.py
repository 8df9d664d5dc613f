"""Where a database is: its URL, taken apart and checked."""

import os
import re
import ssl
from typing import Any, Literal
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from collect_node.plugin import CollectError, Retryable
from plugins.net import certificate_error
from plugins.sql.database import ALIAS

Dialect = Literal["mysql", "postgresql", "sqlite"]
SCHEMES: dict[str, Dialect] = {
    "mysql": "mysql",
    "mariadb": "mysql",
    "postgresql": "postgresql",
    "postgres": "postgresql",
    "sqlite": "sqlite",
}
EXAMPLES = ["mysql://user@host/database", "postgresql://user@host/database", "sqlite:root:path"]
AROUND = f") AS {ALIAS}"
"""Follows a query, which is put in parentheses so that it can only be one statement that returns rows."""
_UNTRUSTED = (
    "let the system of the node trust the authority that has signed it; to encrypt without this check, set "
    'tls = "on" and remove the parameters of the URL'
)
PORTS = {"mysql": 3306, "postgresql": 5432}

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
_OTHER_PARAMETERS = {
    "connect_timeout": (r"[0-9]{1,3}", "seconds, up to 999"),
    "application_name": (r"[A-Za-z0-9 _.-]{0,50}", "up to 50 letters, digits, spaces and _.-"),
    "charset": (r"utf8(mb4)?", "utf8mb4"),
    "pgbouncer": (r"true|false", "true or false"),  # connections always work through a pooler
    "supa": (r"[\w.-]*", "a label"),  # Supabase adds it, and it means nothing to the server
}
"""Parameter of a URL -> the pattern of its value, and that in words."""


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """A database. `path`: the SQLite file; the other fields are for servers.

    `tls`, `connect_timeout` and `application_name` come from the parameters of the URL.
    """

    dialect: Dialect
    path: str = ""
    host: str = ""
    port: int = 0
    user: str = ""
    database: str = ""
    tls: Tls = "auto"
    connect_timeout: int = 0
    application_name: str = ""

    def __str__(self) -> str:
        """For error messages."""
        return self.path or f"{self.host}:{self.port}" + (f"/{self.database}" if self.database else "")


class OpenPassword(ValueError):
    """The URL contains the password."""


def parse(url: str) -> Place:
    """Raises ValueError with a message for the user."""
    scheme, colon, rest = url.partition(":")
    dialect = SCHEMES.get(scheme.lower())
    if not colon or dialect is None:
        raise ValueError("must begin with mysql://, postgresql:// or sqlite:")
    if dialect == "sqlite":
        if not rest or rest.startswith("/"):
            raise ValueError("must name a file below a root, as sqlite:root:path")
        return Place(dialect=dialect, path=rest)
    form = "must have the form scheme://user@host:port/database"
    parts = urlsplit(url)
    if parts.password is not None:
        raise OpenPassword
    try:
        port = parts.port or PORTS[dialect]
    except ValueError:
        raise ValueError(form) from None
    if not parts.hostname or parts.fragment:
        raise ValueError(form)
    if not parts.username:
        raise ValueError("must name the user, as in mysql://user@host/database")
    parameters, tls = _read_parameters(parts.query)
    return Place(
        dialect=dialect,
        host=parts.hostname,
        port=port,
        user=unquote(parts.username),
        database=unquote(parts.path[1:]),
        tls=tls,
        connect_timeout=int(parameters.get("connect_timeout", 0)),
        application_name=parameters.get("application_name", ""),
    )


def _read_parameters(query: str) -> tuple[dict[str, str], Tls]:
    """Check the parameters of a URL against the allow lists. Returns them, and the encryption that they ask for."""
    pairs = [(name.lower(), value) for name, value in parse_qsl(query, keep_blank_values=True)]
    tls: Tls = "auto"
    for name, value in pairs:
        if name == "password":
            raise OpenPassword
        if name in _TLS_PARAMETERS:
            if (wanted := _TLS_PARAMETERS[name].get(value.lower())) is None:
                raise ValueError(f"allows only these values for {name}: {', '.join(_TLS_PARAMETERS[name])}")
            tls = choose_tls(tls, wanted)
        elif name not in _OTHER_PARAMETERS:
            known = ", ".join([*_TLS_PARAMETERS, *_OTHER_PARAMETERS])
            raise ValueError(f"has the unsupported parameter {name!r}; remove it. Supported are: {known}")
        elif not re.fullmatch(_OTHER_PARAMETERS[name][0], value):
            raise ValueError(f"allows only this for {name}: {_OTHER_PARAMETERS[name][1]}")
    return dict(pairs), tls


def choose_tls(first: Tls, second: Tls) -> Tls:
    """Choose between two settings. Any setting wins over "auto", and the safer of two others wins."""
    return max(first, second, key=_STRICTNESS.index)


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """How to connect to a server. `timeout`: seconds that one statement may take.

    `address`: the host's address, if `[network]` has checked it. `target`: names the tables that a sink writes.
    """

    place: Place
    address: str = ""
    password: str = ""
    tls: Tls = "auto"
    timeout: float = 600.0
    target: str = ""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "tls", choose_tls(self.tls, self.place.tls))


class _NamedContext(ssl.SSLContext):
    """Asks the server for `name`, although the driver knows only an address."""

    name: str

    def wrap_bio(self, *given: Any, **named: Any) -> ssl.SSLObject:
        return super().wrap_bio(*given, **{**named, "server_hostname": self.name})


def tls_context(access: Access) -> ssl.SSLContext:
    """Only "verify" checks the certificate and the name of the server."""
    context = _NamedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.name = access.place.host
    if access.tls == "verify":
        context.load_default_certs()
    else:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def unreachable(access: Access, error: BaseException) -> CollectError:
    """The error for a server that does not answer, or does not meet the `tls` setting."""
    place, tls = access.place, access.tls
    where = f"{place.host}:{place.port}"
    if (untrusted := certificate_error(where, error, _UNTRUSTED)) is not None:
        return untrusted
    if "SSL" in str(error) and tls in ("on", "verify"):
        reason, remedy = (
            "it does not encrypt connections",
            f'the task asks for it with tls = "{tls}", or in its URL',
        )
    else:
        system = _reason(error) if isinstance(error, OSError) else None
        reason = system or str(error) or "no answer"
        remedy = "check the host and the port in the URL, and that the server runs"
    return Retryable(f"cannot connect to the server {where}: {reason}; {remedy}", code="unreachable")


def _reason(error: OSError) -> str | None:
    """The operating system's error text, without the wording that the event loop adds."""
    number = error.errno or 0
    return os.strerror(number) if number > 0 else error.strerror


def shown(text: str) -> str:
    """An error message of a server without the words that a source puts around the user's query."""
    return text.partition(f"\n{AROUND}")[0]
