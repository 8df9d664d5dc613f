"""Checks the URL of a database, connects to it in a thread, and turns errors into ones that tell a user what to do.

A driver opens files and sockets itself, and we do not know what it does with its URL. So isolated tenants cannot use
these plugins at all. For other tasks, a node checks the host or the file, and allows only known parameters.
"""

import asyncio
import contextlib
import re
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Annotated, Any, TypeVar
from urllib.parse import SplitResult, unquote, unquote_plus, urlsplit

from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.options import NEEDS_SECRET, InvalidOption, Secret, about, check_hosts, require_package
from collect_node._plugin.remedies import THE_URL
from collect_node.plugin import CollectError, Permanent, PluginContext, PluginOptions, Retryable
from plugins.shared.network.net import get_policy, get_route
from plugins.shared.options.credential_names import is_credential
from plugins.shared.reading import row_security
from plugins.sqlalchemy.system import SYSTEM

if TYPE_CHECKING:
    import sqlalchemy as sa

T = TypeVar("T")

CONNECT_TIMEOUT = 60.0
"""Seconds that a node waits for a server. Many drivers have no limit, and the option `timeout` is an hour."""
_EXAMPLE_URL = "mssql+pyodbc://collect@erp.example.org/sales?driver=ODBC+Driver+18+for+SQL+Server"
_PACKAGES = {"firebird": "sqlalchemy-firebird", "db2": "ibm-db-sa", "snowflake": "snowflake-sqlalchemy"}
_PARAMETERS = (
    "applicationintent", "charset", "driver", "encrypt", "multisubnetfailover", "protocol", "role", "schema",
    "service_name", "sslmode", "trustservercertificate", "warehouse",
)  # fmt: skip
"""The parameters of a URL that a node allows. None of them names a file or a host, or signs in as the machine."""
_PLAIN_VALUE = re.compile(r"[\w $.-]*")
_PARAMETER = re.compile(r"([\w.$-]{1,64})\s*=\s*(?=([^&;]{1,64}))")
_SIGN_IN_SETTING = re.compile(r"auth(entication)?=[a-z]+|.*=(true|false)", re.IGNORECASE)
"""Such a parameter is named like a credential, but only chooses how to sign in: `Authentication=ActiveDirectoryMsi`."""
_TEMPORARY = re.compile(
    r"deadlock|conflict|\block|in use|already opened|network|connection|time(d )?out|shutdown", re.IGNORECASE
)
_CREDENTIALS = re.compile(r"password|login failed", re.IGNORECASE)
_FIREBIRD_LOCK = threading.Lock()
"""While it connects, Firebird's driver reads the version of the server into a buffer that all threads share."""


class SqlAlchemyOptions(PluginOptions, kw_only=True):
    """The options of both plugins."""

    url: Annotated[
        str,
        about(
            "The URL of SQLAlchemy, without the password. Without a host, the database is a file below a root.",
            "oracle+oracledb://collect@erp.example.org/?service_name=sales",
        ),
    ]
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "REPORTS_DB"})] = None
    schema: Annotated[str | None, about("The schema of the tables. By default that of the user.", "dbo")] = None
    timeout: Annotated[float, about("Seconds to wait for one batch, commit or publication.", 600, gt=0, le=86_400)] = (
        3600.0
    )
    allow_hidden_rows: row_security.AllowHiddenRows = False

    def __post_init__(self) -> None:
        require_package("url", "sqlalchemy", "sqlalchemy")
        if not re.fullmatch(r"[a-z]\w*(\+\w+)?://[^\x00-\x1f#]*", self.url):
            raise InvalidOption("url", f"must be a URL like {_EXAMPLE_URL}")

        login = self.url.partition("://")[2].rpartition("@")[0]
        if ":" in login or re.search(r"(password|pwd)(=|%3d)", self.url, re.IGNORECASE):
            raise InvalidOption(
                "url", "contains a password", remedy='remove it; set password = { secret = "NAME" }', code=NEEDS_SECRET
            )
        if name := _find_credential(self.url):
            raise InvalidOption(
                "url",
                f"has the credential {name} in clear text",
                remedy='remove it; give it as password = { secret = "NAME" }, or in the settings of the driver',
                code=NEEDS_SECRET,
            )
        if self.parts.netloc.rpartition("@")[2] and len(check_hosts("url", self.url)) > 1:
            raise InvalidOption("url", "must name a single host", remedy=f"write it like {_EXAMPLE_URL}")

    @property
    def parts(self) -> SplitResult:
        return urlsplit("//" + self.url.partition("://")[2])


def _find_credential(url: str) -> str:
    """Name a parameter that holds a credential, also within a connection string such as `odbc_connect`; "" if none."""
    for name, value in _PARAMETER.findall(unquote_plus(url)):
        if is_credential(name, in_request=True) and not _SIGN_IN_SETTING.fullmatch(f"{name}={value}"):
            return str(name)
    return ""


def list_hosts(options: SqlAlchemyOptions) -> list[str]:
    return [options.url if options.parts.hostname else "localhost"]


def list_paths(options: SqlAlchemyOptions) -> list[str]:
    """List the file of an embedded database. Only `collect copy` takes a path that leads out of the roots."""
    path = unquote(options.parts.path[1:])
    return [path] if path and not options.parts.hostname and not path.startswith(("/", "../")) else []


class DriverConnection:
    """The connection of one plugin. It opens on first use. All calls of the driver run in one thread, in order."""

    def __init__(self, context: PluginContext) -> None:
        self._context = context
        self._options: SqlAlchemyOptions = context.options
        self._thread: ThreadPoolExecutor | None = None
        self._db: sa.Connection | None = None
        self._label = self._options.url.partition("?")[0]

    async def run(self, function: "Callable[[sa.Connection], T]") -> T:
        """Call a function with the open connection. What it has not committed is rolled back."""

        def call(db: "sa.Connection") -> T:
            try:
                return function(db)
            finally:
                db.rollback()

        db = await self._connect()
        return await self._call(call, db)

    async def iterate(self, function: "Callable[[sa.Connection], Generator[T, None, None]]") -> AsyncGenerator[T, None]:
        """Yield the items of a generator, which must not be None."""
        db = await self._connect()
        await self._call(self.set_row_security, db)
        items = function(db)
        try:
            while (item := await self._call(next, items, None)) is not None:
                yield item
        finally:
            if self._thread is not None:
                self._thread.submit(items.close)
                self._thread.submit(db.rollback)

    def set_row_security(self, db: "sa.Connection") -> None:
        """Decide whether the open transaction may read a table whose rows are partly hidden. `iterate` calls it."""
        if db.dialect.name == "postgresql":
            db.exec_driver_sql(row_security.format_row_security(allow_hidden_rows=self._options.allow_hidden_rows))

    async def close(self) -> None:
        """Close the connection. A statement that hangs is left to end by itself."""
        thread = self._thread
        self._thread = None
        if thread is not None:
            closed = asyncio.wrap_future(thread.submit(self._disconnect))
            thread.shutdown(wait=False)
            await asyncio.wait([closed], timeout=5)

    def _disconnect(self) -> None:
        db = self._db
        self._db = None
        with contextlib.suppress(Exception):  # the server rolls back a connection that is lost
            if db is not None:
                db.close()

    async def _call(self, function: Callable[..., T], *arguments: Any) -> T:
        def call() -> T:
            with self._translate_errors():
                return function(*arguments)

        self._thread = self._thread or ThreadPoolExecutor(1, "sqlalchemy")
        try:
            async with asyncio.timeout(self._options.timeout):
                return await asyncio.wrap_future(self._thread.submit(call))
        except TimeoutError:
            raise Retryable(
                f"{self._label} has not answered in time; look for a session that holds a lock, or raise `timeout`",
                code="timeout",
            ) from None

    async def _connect(self) -> "sa.Connection":
        if self._db is None:
            if self._context.isolated:
                raise Permanent(
                    "a tenant cannot use the plugin sqlalchemy, because "
                    "its drivers open files and connections that the node cannot confine",
                    code="permission",
                )
            url = await self._check_url()
            # A user may be signing in with a browser.
            is_limited = url.host and not get_policy(self._context.network).is_attended
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT if is_limited else None):
                    await self._call(self._open_database, url)
            except TimeoutError:
                problem = f"cannot connect to {self._label}: no answer within {CONNECT_TIMEOUT:g} s"
                raise Retryable(problem, code="unreachable", remedy="check the URL and the network") from None
        assert self._db is not None
        return self._db

    async def _check_url(self) -> "sa.URL":
        url = await self._call(_parse_url, self._options)
        network = self._context.network
        route = get_route(network)
        if route.tunnel or route.tls:
            raise Permanent(
                "the plugin sqlalchemy has no SSH tunnels or TLS files; "
                "remove them from the connection, and configure the driver instead",
                code="options",
            )
        if get_policy(network).has_caller_rights:
            return url

        # A node confines what the driver may reach.
        for name, value in url.query.items():
            if name.lower() not in _PARAMETERS or not (isinstance(value, str) and _PLAIN_VALUE.fullmatch(value)):
                raise Permanent(
                    f"the parameter {name[:64]!r} of url is not allowed; "
                    f"a node allows only plain words for: {', '.join(_PARAMETERS)}",
                    code="options",
                )

        if not url.host:
            return url.set(database=str(self._context.roots.resolve(url.database or "")))
        if re.search(r"[;(){}=]", f"{url.username}{url.database}"):  # it could add to the driver's connection string
            raise Permanent(f"the user and the database in {THE_URL} must not contain any of ;(){{}}=", code="options")
        if network is not None:
            await network.check_host(url.host, url.port or SYSTEM.ports.get(url.get_backend_name(), 0))
        return url

    def _open_database(self, url: "sa.URL") -> None:
        import sqlalchemy as sa

        try:
            engine = sa.create_engine(url, poolclass=sa.NullPool, hide_parameters=True)
        except (sa.exc.NoSuchModuleError, ImportError) as error:
            backend = url.get_backend_name()
            module = (getattr(error, "name", None) or "").partition(".")[0]
            package = _PACKAGES.get(backend) or module or f"sqlalchemy-{backend}"
            raise Permanent(
                f"the dialect or driver {url.drivername} is not installed ({error}); "
                f"check its spelling, or run `pip install {package}` on every host and restart the node",
                code="plugin",
                fault=LOCAL_FAULT,
            ) from None
        if engine.dialect.is_async:
            raise Permanent(f"{url.drivername} is a driver for asyncio; name another one in {THE_URL}", code="options")

        try:
            with _FIREBIRD_LOCK if url.get_backend_name() == "firebird" else contextlib.nullcontext():
                self._db = engine.connect()
        except Exception as error:  # noqa: BLE001 -- a driver may raise anything, for example if it lacks a library
            text = f"cannot connect to {self._label}: {self._describe_error(error)}"
            if _CREDENTIALS.search(text):
                raise Permanent(f"{text}; check the user and the password", code="credentials") from None
            if not url.host and not _TEMPORARY.search(self._describe_error(error)):  # a missing file will not appear
                raise Permanent(f"{text}; check the path. The database must exist", code="source-missing") from None
            raise Retryable(f"{text}; check the URL, and that the database is available", code="unreachable") from None

    def _describe_error(self, error: Exception) -> str:
        return describe_error(error, self._options.password)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        import sqlalchemy as sa

        try:
            yield
        except (sa.exc.SQLAlchemyError, ValueError) as error:  # drivers raise the latter for a value out of range
            text = self._describe_error(error)
            if _is_row_security_error(getattr(error, "orig", None)):
                raise row_security.build_hidden_rows_error(self._label, text.partition(" HINT:")[0]) from None
            is_lost = getattr(error, "connection_invalidated", False) or isinstance(error, sa.exc.OperationalError)
            is_temporary = is_lost or (_TEMPORARY.search(text) and not isinstance(error, sa.exc.IntegrityError))
            kind: type[CollectError] = Retryable if is_temporary else Permanent
            raise kind(f"{self._label}: {text}", code="database" if is_temporary else "refused") from None


def describe_error(error: Exception, password: str | None = None) -> str:
    text = " ".join(str(getattr(error, "orig", None) or error).split())
    return (text.replace(password, "***") if password else text)[:500]


def _is_row_security_error(error: Exception | None) -> bool:
    """Check the server's function that has raised an error. Psycopg has it in `diag`, and pg8000 in the text."""
    function = getattr(getattr(error, "diag", None), "source_function", None)
    return row_security.SERVER_FUNCTION in (function or str(error))


def _parse_url(options: SqlAlchemyOptions) -> "sa.URL":
    import sqlalchemy as sa

    url = sa.make_url(options.url).set(password=options.password)
    if url.get_backend_name() == "firebird" and "charset" not in url.query:  # the default passes bytes unconverted
        url = url.update_query_dict({"charset": "UTF8"})
    return url
