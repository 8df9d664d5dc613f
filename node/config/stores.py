"""The sections `[stores.NAME]` of node.toml: external servers. The mesh needs none of them."""

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import msgspec

from collect_node._plugin.options import about
from node.config import values as v

_DATABASE = r"[^\s/]+/[^\s/?]+(\?\S*)?"
MIRRORS = ("mysql", "postgresql", "mongodb")
"""The stores that get a copy of the tasks."""


class StoreConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How to reach one store. Its password is not a secret of the mesh, because any task could refer to one."""

    url: str
    password_file: Annotated[Path | None, about("A file with the password."), v.parse_existing_file] = None
    tls: str = "auto"

    def read_password(self) -> str | None:
        """Read the password. Call it for each connection, so that a new password needs no restart. Raises OSError."""
        if self.password_file is None:
            return None
        return self.password_file.read_text(encoding="utf-8", errors="replace").rstrip("\r\n")


def _check_sql_url(url: str) -> None:
    from plugins.sql.url import PasswordInUrl, parse_database_url

    try:
        if (parsed := parse_database_url(url)).other_servers or parsed.roles:
            raise ValueError("must name one host, without target_session_attrs")
    except PasswordInUrl:
        raise ValueError("without the parameter password: put it into the file that password_file names") from None
    except ValueError as error:
        raise ValueError(f"corrected, because it {error}") from None


def _declare_store_section(store: str, purpose: str, pattern: str, example: str) -> type[StoreConfig]:
    """Return the struct of a store's section. Its `url` must match `pattern`. Only SQL databases have the key `tls`."""
    description = f"Optional: {purpose}. Give all nodes the same stores."
    is_sql = store in ("mysql", "postgresql")

    def parse_url(raw: Any, base: Path) -> str:
        url: str = v.make_text_parser(pattern, f"a URL like {example}")(raw, base)
        if urlsplit(url).password is not None:
            raise ValueError(f"without the password: put it into the file stores.{store}.password_file")
        if store == "rabbitmq" and find_spec("aiormq") is None:
            raise ValueError("left out until you run pip install '.[amqp]' in the clone of collect-node")
        if is_sql:
            _check_sql_url(url)
        return url

    class Section(StoreConfig, frozen=True, kw_only=True):
        __doc__ = description
        url: Annotated[str, about("The server, without the password.", example), parse_url]

    class SqlSection(Section, frozen=True, kw_only=True):
        __doc__ = description
        tls: Annotated[
            str,
            about('"on" always encrypts; "verify" also checks the certificate.'),
            v.make_choice_parser("auto", "on", "verify"),
        ] = "auto"

    return SqlSection if is_sql else Section


STORES = {
    store: _declare_store_section(store, *details)
    for store, *details in (
        ("mysql", "mirrors tasks and runs into tables, for reports",
         rf"(mysql|mariadb)://\S+@{_DATABASE}", "mysql://user@host/database"),
        ("postgresql", "mirrors tasks and runs into tables, for reports",
         rf"postgres(ql)?://\S+@{_DATABASE}", "postgresql://user@host/database"),
        ("mongodb", "mirrors tasks, runs and dead letters as documents",
         rf"mongodb(\+srv)?://{_DATABASE}", "mongodb://user@host/database"),
        ("rabbitmq", "accepts tasks from a queue, and publishes events to an exchange",
         r"amqps?://\S+", "amqp://user@host/vhost"),
        ("redis", "adds a level to the cache that all nodes share",
         r"rediss?://[^\s/]+(/\d*)?", "redis://host:6379/0"),
    )
}  # fmt: skip
