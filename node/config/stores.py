"""The sections `[stores.NAME]` of node.toml: external servers. The mesh needs none of them."""

from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from node.config import values as v

_DATABASE = r"[^\s/]+/[^\s/?]+"
URLS = {
    "mysql": v.text(rf"(mysql|mariadb)://\S+@{_DATABASE}(\?\S*)?", "a URL like mysql://user@host/database"),
    "postgresql": v.text(
        rf"postgres(ql)?://\S+@{_DATABASE}(\?\S*)?", "a URL like postgresql://user@host/database"
    ),
    "mongodb": v.text(rf"mongodb(\+srv)?://{_DATABASE}(\?\S*)?", "a URL like mongodb://user@host/database"),
    "rabbitmq": v.text(r"amqps?://\S+", "a URL like amqp://user@host/vhost"),
    "redis": v.text(r"rediss?://[^\s/]+(/\d*)?", "a URL like redis://host:6379/0"),
}
MIRRORS = ("mysql", "postgresql", "mongodb")
"""The stores that get a copy of the tasks."""
EXTRAS = {"mysql": ("asyncmy", "sql"), "postgresql": ("asyncpg", "sql"), "rabbitmq": ("aiormq", "amqp")}
"""Store -> its driver, and the extra that installs it."""


class StoreConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`password_file`: holds the password. It is not stored as a mesh secret, because any task could refer to one.
    `tls`: for SQL databases, as in the plugin `sql`; the other stores set it in the URL.
    """

    url: str
    password_file: Path | None = None
    tls: str = "auto"

    def password(self) -> str | None:
        """Read it for each connection, so that a new password needs no restart. Raises OSError."""
        if self.password_file is None:
            return None
        return self.password_file.read_text(encoding="utf-8", errors="replace").rstrip("\r\n")


def _check_sql_url(url: str) -> None:
    from plugins.sql.url import OpenPassword, parse

    try:
        parse(url)
    except OpenPassword:
        raise ValueError(
            "without the parameter password: put it into the file that password_file names"
        ) from None
    except ValueError as error:
        raise ValueError(f"corrected, because it {error}") from None


def _url(store: str) -> v.Parser:
    def parse(raw: Any, base: Path) -> str:
        url: str = URLS[store](raw, base)
        if urlsplit(url).password is not None:
            raise ValueError(f"without the password: put it into the file stores.{store}.password_file")
        if store in EXTRAS and find_spec(EXTRAS[store][0]) is None:
            raise ValueError(f"left out until you run pip install 'collect-node[{EXTRAS[store][1]}]'")
        if store in ("mysql", "postgresql"):
            _check_sql_url(url)
        return url

    return parse


STORE_KEYS: dict[str, v.Parser] = {
    **{f"stores.{store}.url": _url(store) for store in URLS},
    **{f"stores.{store}.password_file": v.existing_file for store in URLS},
    **{f"stores.{store}.tls": v.choice("auto", "on", "verify") for store in ("mysql", "postgresql")},
}


def stores_of(values: Mapping[str, Any]) -> dict[str, StoreConfig]:
    """Group `values`, keyed by NAME.key, into one config per store."""
    sections: dict[str, dict[str, Any]] = {}
    for key, value in values.items():
        store, name = key.split(".")
        sections.setdefault(store, {})[name] = value
    return {store: StoreConfig(**section) for store, section in sections.items()}
