"""Where a database is: its URL, taken apart and checked."""

import os
import ssl
from typing import Any, Literal
from urllib.parse import unquote, urlsplit

import msgspec

from plugins.api import CollectError, Retryable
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
PORTS = {"mysql": 3306, "postgresql": 5432}

Tls = Literal["auto", "on", "verify"]


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """A database. `path`: the SQLite file; the other fields are for servers."""

    dialect: Dialect
    path: str = ""
    host: str = ""
    port: int = 0
    user: str = ""
    database: str = ""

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
    form = "must have the form scheme://user@host:port/database, without further parts"
    parts = urlsplit(url)
    if parts.password is not None:
        raise OpenPassword
    try:
        port = parts.port or PORTS[dialect]
    except ValueError:
        raise ValueError(form) from None
    if not parts.hostname or parts.query or parts.fragment:
        raise ValueError(form)
    if not parts.username:
        raise ValueError("must name the user, as in mysql://user@host/database")
    return Place(
        dialect=dialect,
        host=parts.hostname,
        port=port,
        user=unquote(parts.username),
        database=unquote(parts.path[1:]),
    )


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """How to connect to a server. `timeout`: seconds that one statement may take.

    `address`: the host's address, if `[network]` has checked it.
    """

    place: Place
    address: str = ""
    password: str = ""
    tls: Tls = "auto"
    timeout: float = 600.0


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
    if (untrusted := certificate_error(where, error)) is not None:
        return untrusted
    if "SSL" in str(error) and tls != "auto":
        reason, remedy = "it does not encrypt connections", f'the task asks for it with tls = "{tls}"'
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
