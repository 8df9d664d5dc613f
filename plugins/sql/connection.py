"""The options that the source and the sink share, and the connection that they describe."""

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

from msgspec.structs import force_setattr, replace

from collect_node._plugin.context import Network
from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import (
    NEEDS_SECRET,
    InvalidOption,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    report_ignored,
)
from collect_node.plugin import CollectError, Permanent, PluginContext, PluginOptions, Retryable
from plugins.shared.network.net import get_policy, get_route, resolve_host
from plugins.shared.options.kinds import LOGIN
from plugins.shared.reading.row_security import AllowHiddenRows
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.database import Database
from plugins.sql.pool import SCOPE_LINGER, ConnectionPool
from plugins.sql.server import ServerDatabase
from plugins.sql.url import (
    ConnectionSettings,
    DatabaseUrl,
    Dialect,
    InvalidParameter,
    PasswordInUrl,
    ServerRole,
    Tls,
    list_example_urls,
    load_dialects,
    parse_database_url,
)

COMMAND_CONNECT_TIMEOUT = 10
"""Seconds to connect while a user waits. A server of another kind may never answer."""
FAILOVER_CONNECT_TIMEOUT = 10
"""Seconds to connect before the next server of a URL is tried."""
OPERATIONAL_OPTIONS = LOGIN | {"timeout", "tls"}
"""Options that change how a plugin connects, not what it reads or writes."""


class SqlOptions(PluginOptions, kw_only=True):
    """Where the database is."""

    url: Annotated[str, about("The database, without the password.", *list_example_urls())] = ""
    path: Annotated[
        str,
        about(
            "A database file, below a root. It is DuckDB if its name ends in `.duckdb` or `.ddb`, otherwise SQLite.",
            "data/shop.db",
        ),
    ] = ""
    engine: Annotated[str, about("`duckdb` or `sqlite`, if the name in `path` does not tell.", "duckdb")] = ""
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "SHOP_DB"})] = None
    tls: Annotated[
        Tls,
        about(
            "Whether the connection is encrypted. `auto`: if the server can; without TLS, no password is sent to "
            "another host in clear text. `on`: always. `verify`: always, and the server must prove its name with a "
            "certificate. `off`: never. The URL may set it too; the safer one wins.",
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

        engines = [dialect.schemes[0] for dialect in load_dialects() if not dialect.port]  # only servers have a port
        if self.engine and not (self.path and self.engine in engines):
            raise InvalidOption("engine", "needs path, and must be a database that is a file", allowed=engines)

        try:
            if self.url:
                parse_database_url(self.url)
        except PasswordInUrl:
            raise InvalidOption(
                "password",
                "is part of the URL",
                remedy='remove it there, and set password = { secret = "NAME" }',
                code=NEEDS_SECRET,
            ) from None
        except ValueError as error:
            raise InvalidOption(
                "url",
                str(error),
                allowed=None if isinstance(error, InvalidParameter) else list_example_urls(),
            ) from None

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        is_file = not self.dialect.port
        if is_file and self.password:
            yield report_ignored("password", "on a database that is a file")
        if is_file and self.tls != "auto":
            yield report_ignored("tls", "on a database that is a file")

    @property
    def accepts_hidden_rows(self) -> bool:
        """Whether row-level security may hide rows. A source that follows a log has no such option."""
        return False

    @property
    def has_query(self) -> bool:
        """Whether the rows come from a query that the user has written."""
        return False

    def check_schema(self, schema: str | None) -> None:
        """Raise InvalidOption if the option `schema` asks for all schemas of a database that has none."""
        if schema == ALL_SCHEMAS and not self.dialect.has_schemas:
            raise InvalidOption("schema", "can be * only for PostgreSQL and DuckDB", remedy="remove it")

    def select_all_schemas(self) -> None:
        """Let the option `schema` of a source that names no table and no schema stand for the whole database."""
        if self.dialect.has_schemas:
            force_setattr(self, "schema", ALL_SCHEMAS)

    @property
    def parsed_url(self) -> DatabaseUrl:
        return parse_database_url(self.url or self._choose_file_dialect().prefix + self.path)

    @property
    def dialect(self) -> Dialect:
        """Unlike `parsed_url`, it is also known if `path` is invalid."""
        return parse_database_url(self.url).dialect if self.url else self._choose_file_dialect()

    def _choose_file_dialect(self) -> Dialect:
        name = self.path.lower()
        return max(
            load_dialects(),
            key=lambda dialect: (
                self.engine in dialect.schemes,
                name.endswith(dialect.suffixes),
                dialect.is_default_for_path,
            ),
        )


class SqlTableOptions(SqlOptions, kw_only=True):
    """The options of the source and the sink `sql`."""

    allow_hidden_rows: AllowHiddenRows = False

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        if self.allow_hidden_rows and "postgresql" not in self.dialect.schemes:
            yield report_ignored("allow_hidden_rows", "unless the database is PostgreSQL")

    @property
    def accepts_hidden_rows(self) -> bool:
        return self.allow_hidden_rows


def list_database_files(options: SqlOptions) -> tuple[str, ...]:
    """List the files that the node must allow."""
    return tuple(filter(None, [options.path or options.parsed_url.path]))


def name_target(schema: str | None, table: str) -> str:
    """Return the `ConnectionSettings.target` of a sink."""
    return f"{schema or ''}.{table}"


async def connect_database(
    context: PluginContext,
    *,
    target: str = "",
    inspected_target: str = "",
    pooled: bool = True,
    replication: bool = False,
    runs_script: bool = False,
    allow_hidden_rows: bool = False,
) -> Database:
    """Connect to the database of the options. `target`, `inspected_target`, `replication`: see `ConnectionSettings`.

    Without `pooled` the connection is a new one, and is never used again. Use that if its session may be changed, for
    example by a query of the user. `allow_hidden_rows`: accept row-level security whatever the options say.
    `runs_script`: the connection is for a script of the user.
    """
    options: SqlOptions = context.options
    settings = replace(
        _build_settings(context, options.tls),
        target=target,
        inspected_target=inspected_target,
        may_run_user_sql=runs_script or options.has_query,
        replication=replication,
        allow_hidden_rows=allow_hidden_rows or bool(target) or options.accepts_hidden_rows,
    )

    db = settings.create_database() if pooled and settings.url.host else None  # a file is not pooled
    if isinstance(db, ServerDatabase) and context.shared is not None:
        await db.use_pool(_get_pool(context, settings, db.label))
    else:
        db = await _open_connection(settings, context.network)
    if db.version_warning:
        context.report(as_warning(db.version_warning))
    return db


async def find_strongest_tls(context: PluginContext) -> Tls:
    """Return the strongest `tls` with which each server of the URL accepts the login. Raises CollectError for none."""
    for tls in ("verify", "on"):
        with contextlib.suppress(CollectError):
            await _sign_in_everywhere(context, tls)
            return tls
    await _sign_in_everywhere(context, "auto")
    return "auto"


async def _sign_in_everywhere(context: PluginContext, tls: Tls) -> None:
    """Sign in at each server of the URL. A handshake would prove too little: a server may refuse TLS for one user."""
    settings = _build_settings(context, tls)
    for server in settings.url.split_servers():
        db = await _open_server(replace(settings, url=server), context.network)
        await db.close()


def _build_settings(context: PluginContext, tls: Tls) -> ConnectionSettings:
    options: SqlOptions = context.options
    url = options.parsed_url
    if get_policy(context.network).is_attended and not url.connect_timeout:
        url = replace(url, connect_timeout=COMMAND_CONNECT_TIMEOUT)
    if tls == "verify":
        url = replace(url, is_chain_enough=False)

    # `context.internal.password` is set if a command supplies the password.
    password = "" if context.internal.password else options.password or ""  # a pool outlasts a renewed password
    return ConnectionSettings(
        url=url,
        file=context.roots.resolve(url.path) if url.path else Path(),
        password=password,
        renewed_password=context.internal.password,
        tls=tls,
        timeout=options.timeout,
        route=get_route(context.network),
        is_named=bool(context.internal.connection_url),
        alert=context.alert if url.path else None,
        excludes_child_rows=context.internal.has_sibling_streams,
    )


def _get_pool(context: PluginContext, settings: ConnectionSettings, label: str) -> ConnectionPool:
    """Return the pool of this process for the settings, and create it if it is missing."""
    assert context.shared is not None
    is_writer = bool(settings.target)
    common = replace(settings, target="", inspected_target="", excludes_child_rows=False)
    key: tuple[Any, ...] = (ConnectionPool, context.network, common, is_writer)
    if key not in context.shared:
        connect = functools.partial(_open_connection, settings, context.network)
        is_source = not (settings.target or settings.inspected_target)
        linger = SCOPE_LINGER if context.scope and is_source else None
        context.shared[key] = ConnectionPool(connect, label, bounded=is_writer, linger=linger)
    pool: ConnectionPool = context.shared[key]
    return pool


async def connect_sink_reader(context: PluginContext, *, allow_hidden_rows: bool = False) -> Database:
    """Connect to read the tables of a sink. If the connection stalls, a writer of that sink may end it."""
    target = name_target(context.options.schema, context.options.table)
    return await connect_database(context, inspected_target=target, allow_hidden_rows=allow_hidden_rows)


async def _open_connection(settings: ConnectionSettings, network: Network | None) -> Database:
    """Connect to the first server of the URL that answers and has the wanted role."""
    url = settings.url
    if not (url.other_servers or url.roles):
        return await _open_server(settings, network)

    failures = dict[str, str]()
    for role in url.roles or (None,):
        for server in url.split_servers():
            try:
                if db := await _open_server_in_role(replace(settings, url=server), network, role):
                    return db
                failures[server.server] = f"{server.server} is not a {role}"
            except Retryable as error:
                failures[server.server] = str(error)

    wanted = " or ".join(url.roles) or "server"
    raise Retryable(f"found no {wanted} in the URL: {'. Also, '.join(failures.values())}", code="unreachable")


async def _open_server_in_role(
    settings: ConnectionSettings, network: Network | None, role: ServerRole | None
) -> Database | None:
    """Return None if the server has another role."""
    if settings.url.connect_timeout == 0:
        settings = replace(settings, url=replace(settings.url, connect_timeout=FAILOVER_CONNECT_TIMEOUT))
    async with contextlib.AsyncExitStack() as stack:
        db = await _open_server(settings, network)
        stack.push_async_callback(db.close)
        if role is not None and await db.is_standby() != (role == "standby"):
            return None
        stack.pop_all()
    return db


async def _open_server(settings: ConnectionSettings, network: Network | None) -> Database:
    url = settings.url
    if url.socket and not get_policy(network).has_caller_rights:
        raise Permanent(
            f"a node does not use the Unix socket {url.socket}, because it would sign in as its own account; "
            "name a host in the URL instead",
            code="network",
        )
    if url.socket and settings.route.tunnel:
        raise Permanent("an SSH tunnel cannot lead to a Unix socket; name a host in the URL", code="options")

    address = "" if url.path or url.socket or settings.route.tunnel else await resolve_host(network, url.host, url.port)
    return await replace(settings, address=address).create_database().connect()
