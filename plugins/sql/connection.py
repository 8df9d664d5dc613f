"""The options that the source and the sink share, and the connection that they describe."""

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from collect_node.plugin import PluginContext, PluginOptions
from collect_node.plugin.options import (
    InvalidOption,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    report_ignored,
    require_package,
)
from plugins.net import address_of
from plugins.sql.database import Database
from plugins.sql.url import Access, OpenPassword, Place, Tls, list_example_urls, load_dialects, parse

HARMLESS = frozenset({"password", "timeout", "tls"})
"""Options that change how a source reads, not what."""


class SqlOptions(PluginOptions, kw_only=True):
    """Where the database is."""

    url: Annotated[str, about("The database, without the password.", *list_example_urls())] = ""
    path: Annotated[
        str,
        about("An SQLite file, below a root: the same as `url` with `sqlite:` before it.", "data/shop.db"),
    ] = ""
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "SHOP_DB"})] = None
    tls: Annotated[
        Tls,
        about(
            "Whether the connection is encrypted. `auto`: if the server can. `on`: always. `verify`: always, and the "
            "server must prove its name with a certificate. `off`: never. The URL may set it too; the safer one wins.",
            "verify",
        ),
    ] = "auto"
    timeout: Annotated[
        float,
        about(
            "Seconds that one statement may take. A connection that stays silent for longer is replaced.",
            60,
            gt=0,
            le=86_400,
        ),
    ] = 600.0

    def __post_init__(self) -> None:
        if self.url and self.path:
            raise InvalidOption("path", "cannot be used with url", remedy="remove one of them")
        if not (self.url or self.path):
            raise InvalidOption(
                "url", "is missing", allowed=list_example_urls(), remedy="add url, or path for an SQLite file"
            )
        try:
            place = parse(self.url) if self.url else None
        except OpenPassword:
            raise InvalidOption(
                "password",
                "is part of the URL",
                remedy='remove it there, and set password = { secret = "NAME" }',
            ) from None
        except ValueError as error:
            raise InvalidOption("url", str(error), allowed=list_example_urls()) from None
        if place is not None and place.dialect.driver:
            require_package("url", place.dialect.driver, "sql")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.place.path:
            if self.password:
                yield report_ignored("password", "on a database that is a file")
            if self.tls != "auto":
                yield report_ignored("tls", "on a database that is a file")

    @property
    def place(self) -> Place:
        if self.url:
            return parse(self.url)
        return parse(next(dialect.prefix for dialect in load_dialects() if dialect.is_default_for_path) + self.path)


def paths(options: SqlOptions) -> tuple[str, ...]:
    """The files that the node must allow."""
    return tuple(filter(None, [options.place.path]))


async def connected(context: PluginContext, *, target: str = "") -> Database:
    """Open a new connection. `target`: see `Access`."""
    options: SqlOptions = context.options
    place = options.place
    access = Access(
        place=place,
        address="" if place.path else await address_of(context.network, place.host, place.port),
        file=context.roots.resolve(place.path) if place.path else Path(),
        password=options.password or "",
        tls=options.tls,
        timeout=options.timeout,
        target=target,
    )
    return await access.create_database().connect()
