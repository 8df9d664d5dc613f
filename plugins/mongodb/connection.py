"""Connects to MongoDB, and turns the driver's errors into errors that tell a user what to do."""

import asyncio
import contextlib
import functools
import re
from collections.abc import Container, Hashable, Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, TypeAlias
from urllib.parse import parse_qs, unquote, urlsplit

from collect_node._plugin.context import Network
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.options import InvalidOption, Secret, about, check_driver_url
from collect_node._plugin.remedies import THE_URL, Rerun
from collect_node.platform.files import open_as_file
from collect_node.plugin import CollectError, Permanent, PluginOptions, Retryable
from plugins.mongodb.pool import Client, ClientKey, ClientPool, PooledClient
from plugins.mongodb.system import SYSTEM
from plugins.shared.network.net import (
    Route,
    SocketOpener,
    describe_os_error,
    explain_certificate_error,
    get_policy,
    get_route,
    resolve_host,
)
from plugins.shared.network.tls import create_client_context, join_client_files
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.shared.tables.names import INTERNAL_PREFIX

if TYPE_CHECKING:
    from pymongo.asynchronous.collection import AsyncCollection
    from pymongo.asynchronous.database import AsyncDatabase

Collection: TypeAlias = "AsyncCollection[dict[str, Any]]"
Database: TypeAlias = "AsyncDatabase[Any]"
CONNECT_TIMEOUT_MS = 10_000
"""Milliseconds to look for a server that answers."""
_REFUSAL = re.compile(r"\[refused: (.*?)\] \(configured timeouts")
"""Finds, in the driver's description of the servers, why a connection to one of them was not allowed."""
_DURABLE_WRITES = {"w": "majority", "journal": True}

AUTHENTICATION_FAILED = 18
UNAUTHORIZED = 13
TOKEN_NOT_FOUND = 280
HISTORY_LOST = 286
PERMANENT_CODES = {2, 9, 14, 59, 121, 10334, 11000}
"""Codes of errors that a retry cannot fix: an invalid query, a rule of the collection, an oversized document."""


class MongoOptions(PluginOptions, kw_only=True):
    """The options of all MongoDB plugins."""

    writes: ClassVar[bool] = False
    """Whether the plugin writes. It then reads from the primary, and needs the role `readWrite`."""
    url_options: ClassVar[frozenset[str]] = frozenset({
        "appName", "authSource", "compressors", "zlibCompressionLevel", "uuidRepresentation",
        "authMechanism=DEFAULT", "authMechanism=PLAIN", "authMechanism=SCRAM-SHA-1", "authMechanism=SCRAM-SHA-256",
        "directConnection", "loadBalanced", "replicaSet", "srvMaxHosts", "srvServiceName", "serverMonitoringMode",
        "connectTimeoutMS", "heartbeatFrequencyMS", "localThresholdMS", "serverSelectionTimeoutMS", "socketTimeoutMS",
        "timeoutMS", "maxConnecting", "maxIdleTimeMS", "maxPoolSize", "minPoolSize", "waitQueueTimeoutMS",
        "maxStalenessSeconds", "readConcernLevel", "readPreference", "readPreferenceTags", "retryReads",
        "journal", "retryWrites", "w", "wTimeout", "wTimeoutMS",
        "ssl", "tls", "tlsAllowInvalidCertificates", "tlsAllowInvalidHostnames", "tlsDisableOCSPEndpointCheck",
        "tlsInsecure",
    })  # fmt: skip

    url: Annotated[
        str,
        about(
            "Server, user and database. Options of the driver may follow: `?authSource=admin&tls=true`.",
            "mongodb://reader@db.example.org/shop",
        ),
    ]
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "MONGO"})] = None
    collection: Annotated[str, about("The collection.", "orders", min_length=1)]
    timeout: Annotated[float, about("Seconds to wait for the server's answer to one request.", 60, gt=0, le=86_400)] = (
        600.0
    )

    def __post_init__(self) -> None:
        parts = check_driver_url(
            self.url, SYSTEM.ports, "mongodb://user@host:27017/database", self.url_options, several_hosts=True
        )
        if not parts.path.strip("/"):
            raise InvalidOption("url", "names no database", remedy="add /DATABASE to it")


class MongoConnection:
    """The connection of one plugin. It opens on first use.

    `shared`: `PluginContext.shared`, to share the client with other plugins. The plugin must then close its cursors and
    sessions itself, and use the client only within `translate_errors`.
    """

    def __init__(
        self, options: MongoOptions, network: Network | None = None, *, shared: dict[Hashable, Any] | None = None
    ) -> None:
        self._options = options
        self._route = get_route(network)
        self._network = None if self._route.tunnel else network  # a tunnel checks its targets itself
        self._key = ClientKey(network, options.url, options.password, options.timeout, options.writes)
        self._owns_pool = shared is None
        self._pool: ClientPool = ClientPool() if shared is None else shared.setdefault(ClientPool, ClientPool())
        self._pooled: PooledClient | None = None

    async def get_client(self) -> Client:
        pooled = self._pooled or await self._acquire_client()
        await pooled.start()
        return pooled.client

    async def _acquire_client(self) -> PooledClient:
        url_options = await self._check_url()
        if self._pooled is None:  # a concurrent call may have been faster
            self._pooled = self._pool.acquire(self._key, lambda: self._create_client(url_options))
        return self._pooled

    async def _check_url(self) -> Mapping[str, Any]:
        """Check the servers of the URL, even if a client for them is open. Returns the URL's options."""
        from pymongo.asynchronous.uri_parser import parse_uri

        try:
            parsed = await parse_uri(self._options.url)
        except ValueError as error:
            raise Permanent(f"url: {error}", code="options") from None
        if self._network is not None:
            for host, port in parsed["nodelist"]:
                await self._network.check_host(host, port or 0)

        fails_early = self._route.tunnel is not None or get_policy(self._network).is_attended
        if fails_early and not self._pool.has_answering_server(self._key):
            await _probe_servers(parsed["nodelist"], self._route.tunnel)
        url_options: Mapping[str, Any] = parsed["options"]
        return url_options

    def _create_client(self, url_options: Mapping[str, Any]) -> Client:
        from pymongo import AsyncMongoClient

        defaults: dict[str, Any] = {
            "appname": "collect-node",
            "connectTimeoutMS": CONNECT_TIMEOUT_MS,
            "serverSelectionTimeoutMS": CONNECT_TIMEOUT_MS,
            "socketTimeoutMS": self._options.timeout * 1000,
            **_DURABLE_WRITES,
        }
        own = {name: value for name, value in defaults.items() if name not in url_options}
        own |= _choose_overrides(url_options, writes=self._options.writes)
        with _build_route_options(self._route, self._network) as routed:
            return AsyncMongoClient(self._options.url, password=self._options.password, **own, **routed)

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Raise the driver's errors as CollectErrors. After an error or a cancellation, the client is not lent again.

        Its login may have been revoked, or the server may still be running a request in one of its sessions.
        """
        from pymongo.errors import PyMongoError

        with translate_mongo_errors(self._options):
            try:
                yield
            except (PyMongoError, asyncio.CancelledError):
                if self._pooled is not None:
                    self._pool.expire(self._pooled)
                raise

    async def get_database(self) -> Database:
        return (await self.get_client()).get_default_database()

    async def get_collection(self, name: str = "") -> Collection:
        """Return the collection of this name; by default that of the options."""
        return (await self.get_database())[name or self._options.collection]

    async def list_collections(self, *, views: Container[str] | None = None) -> list[Collection]:
        """List the collections that the user may read. `views`: the only views to include; by default all."""
        database = (await self.get_client()).get_default_database()
        async with await database.list_collections(nameOnly=True, authorizedCollections=True) as entries:
            names = []
            async for entry in entries:
                if views is None or entry["name"] in views or entry.get("type") != "view":
                    names.append(entry["name"])
        return [database[name] for name in sorted(names) if not name.startswith(("system.", INTERNAL_PREFIX))]

    async def require_collection(self, name: str = "") -> Collection:
        """Return the collection. Raises Permanent if the database has none of this name."""
        wanted = name or self._options.collection
        known = [collection.name for collection in await self.list_collections()]
        if wanted not in known:
            available = (
                f"check the name; it has: {', '.join(known)}"
                if known
                else f"it is empty; check the database in {THE_URL}"
            )
            hint = suggest_nearest_name(wanted, known, available)
            raise Permanent(f"the database has no collection {wanted!r}; {hint}", code="source-missing")
        return await self.get_collection(wanted)

    async def close(self) -> None:
        pooled = self._pooled
        self._pooled = None
        if pooled is not None:
            self._pool.release(pooled)
        if self._owns_pool:
            await self._pool.close()


def _choose_overrides(url_options: Mapping[str, Any], *, writes: bool) -> dict[str, Any]:
    """Return the driver's options that replace those of the URL, which may have been written for an application."""
    from pymongo import ReadPreference

    # Any other representation would decode a binary `_id` as a UUID, and lose its subtype.
    overrides: dict[str, Any] = {"uuidRepresentation": "unspecified"}
    if url_options.get("w") == 0:  # the server would report neither an error nor what a write has matched
        overrides |= _DURABLE_WRITES

    level = url_options.get("readConcernLevel")
    if writes:
        # A writer must see its own positions and staged documents. A secondary may lack them, and so may the majority.
        overrides |= {"read_preference": ReadPreference.PRIMARY, "readConcernLevel": "local"}
    elif level == "available":  # a sharded cluster would also return documents that it has moved to another shard
        overrides["readConcernLevel"] = "local"
    elif level in ("linearizable", "snapshot"):  # the server allows them only for some reads
        overrides["readConcernLevel"] = "majority"
    return overrides


async def _probe_servers(seeds: list[tuple[str, int]], tunnel: SocketOpener | None) -> None:
    """Raise the cause at once if none of the servers can be reached. The driver would keep trying until its timeout."""
    for host, port in seeds:
        try:
            if tunnel is None:
                async with asyncio.timeout(CONNECT_TIMEOUT_MS / 1000):
                    (await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port))[0].close()
            else:
                (await tunnel.open_socket(host, port)).close()
        except Retryable as error:
            failure = error
        except OSError as error:
            reason = f"{describe_os_error(error) or 'no answer'}; check the host and the port in the URL"
            failure = Retryable(f"no MongoDB server answers at {host}:{port}: {reason}", code="unreachable")
        else:
            return
    raise failure


@contextlib.contextmanager
def _build_route_options(route: Route, network: Network | None) -> Iterator[dict[str, Any]]:
    """Yield the driver's options for the network, the tunnel and the TLS files, which exist until the block ends."""
    options: dict[str, Any] = {}
    with contextlib.ExitStack() as files:
        if route.tunnel is not None or network is not None:
            options["driver"] = _install_socket_hook()("collect-node")
            options["driver"].tunnel = route.tunnel
            options["driver"].network = network
        if route.tls is not None:
            create_client_context(route.tls)  # explains an invalid file
            if route.tls.ca:
                options["tlsCAFile"] = files.enter_context(open_as_file(route.tls.ca))
            if route.tls.cert:
                options["tlsCertificateKeyFile"] = files.enter_context(open_as_file(join_client_files(route.tls)))
        yield options


@functools.cache
def _install_socket_hook() -> Any:
    """Make the driver use a tunnel, or connect only to checked addresses. It has no option for either.

    A replica set can name any host as a member, and the driver contacts each.
    Returns a class for the option `driver`, the only object that the driver passes to all connections of a client.
    """
    from pymongo import pool_shared
    from pymongo.driver_info import DriverInfo

    class RoutedDriver(DriverInfo):
        tunnel: SocketOpener | None
        network: Network | None

    connect_directly = pool_shared._async_create_connection  # noqa: SLF001 -- see above

    async def connect(address: Any, options: Any) -> Any:
        if not isinstance(options.driver, RoutedDriver):
            return await connect_directly(address, options)
        try:
            if options.driver.tunnel is not None:
                return await options.driver.tunnel.open_socket(*address)
            host, port = address
            return await connect_directly((await resolve_host(options.driver.network, host, port), port), options)
        except Permanent as error:
            raise OSError(f"[refused: {error}]") from None
        except CollectError as error:
            raise OSError(str(error)) from None

    pool_shared._async_create_connection = connect  # noqa: SLF001 -- see above
    return RoutedDriver


@contextlib.contextmanager
def translate_mongo_errors(options: MongoOptions) -> Iterator[None]:
    """Raise the driver's errors as CollectErrors."""
    from pymongo.errors import PyMongoError

    try:
        yield
    except PyMongoError as error:
        raise _translate_error(error, options) from error


def _explain_refused_write(error: Exception, options: MongoOptions) -> Permanent | None:
    """Explain why a collection has refused a document of a bulk write, if another attempt would not help."""
    from pymongo.errors import BulkWriteError

    if not isinstance(error, BulkWriteError):
        return None
    for refusal in error.details.get("writeErrors", ()):
        if refusal.get("code") in (66, 121, 11000):  # another _id, the validator, a unique index
            reason = f"{options.collection} refused a document: {refusal.get('errmsg')}"
            remedy = "change the collection's rules, or filter such rows out"
            if refusal["code"] == 66 or "_id" in refusal.get("keyPattern", ()):
                remedy = '_id and the key must not change apart; rename _id in a transform, or set key = ["_id"]'
            return Permanent(f"{reason}; {remedy}", code="refused")
    return None


def _explain_missing_privilege(text: str, options: MongoOptions) -> Permanent:
    url = urlsplit(options.url)
    user, _, server = url.netloc.rpartition("@")
    if not user:
        return Permanent(f"{server} does not let a client without login do this: {text}", code="permission")
    database = unquote(url.path.strip("/"))
    home = parse_qs(url.query).get("authSource", [database])[0]
    role = "readWrite" if options.writes else "read"
    grant = f'grantRolesToUser("{unquote(user)}", [{{role: "{role}", db: "{database}"}}])'
    return Permanent(
        f"{server} does not let the user {user} do this: {text.partition(' {')[0]}; as an administrator, run "
        f'`db.getSiblingDB("{home}").{grant}`',
        code="permission",
    )


def _translate_error(error: Exception, options: MongoOptions) -> CollectError:  # noqa: C901 -- one case for each error
    from pymongo import errors

    user, _, server = urlsplit(options.url).netloc.rpartition("@")
    text = str(error).partition(", full error: ")[0]
    known = explain_certificate_error(server, text) or _explain_refused_write(error, options)
    if known is not None:
        return known

    match error:
        case errors.ServerSelectionTimeoutError() if refusal := _REFUSAL.search(str(error).replace("\\", "")):
            # A connection that was not allowed shows only in the text of the driver's timeout. A retry would not help.
            return Permanent(f"{server}: {refusal[1]}", code="network", fault=LOCAL_FAULT)
        case errors.ServerSelectionTimeoutError():
            reason = text.partition(" (configured timeouts")[0]
            return Retryable(
                f"no MongoDB server answers at {server}: {reason}; check {THE_URL} and the network", code="unreachable"
            )
        case errors.ConfigurationError() if "password is required" in text:
            return Permanent(f"{server}: the user {user} needs a password", code="credentials")
        case errors.ConfigurationError() if "Sessions are not supported" in text:
            # The driver says this of a connection that was made while the server was starting.
            return Retryable(f"{server} has no sessions yet, so it may still be starting", code="unreachable")
        case errors.ConfigurationError() if type(error.__context__).__module__.startswith("dns."):  # mongodb+srv
            return Retryable(f"cannot look up {server}: {text}; check {THE_URL} and the network", code="unreachable")
        case errors.ConfigurationError():
            return Permanent(f"url: {text}", code="options")
        case errors.NetworkTimeout():
            return Retryable(
                f"{server} did not answer within {options.timeout:g} s; check the network, create an index, or raise "
                "timeout",
                code="timeout",
            )
        case errors.ConnectionFailure():
            return Retryable(f"the connection to {server} broke: {text}", code="unreachable")
        case errors.OperationFailure(code=code) if code == AUTHENTICATION_FAILED:
            return Permanent(
                f"{server} refused the login of {user or 'a user without name'}: "
                f"check the user, the password, "
                "and authSource, the database that knows the user",
                code="credentials",
            )
        case errors.OperationFailure(code=code) if code == UNAUTHORIZED:
            return _explain_missing_privilege(text, options)
        case errors.OperationFailure(code=code) if code in (HISTORY_LOST, TOKEN_NOT_FOUND):
            return Permanent(
                f"{server} no longer has the changes since the last run",
                remedy=(
                    "to load all collections again, ",
                    Rerun(),
                    "; then run the task more often, or let the server keep a longer oplog",
                ),
                code="source-changed",
            )
        case errors.OperationFailure(code=code) if code not in PERMANENT_CODES:
            return Retryable(f"{options.collection or server}: {text}", code="server")
    return Permanent(f"{options.collection or server}: {text}", code="refused")


async def has_transactions(database: Database) -> bool:
    """Check for a replica set or a sharded cluster."""
    hello = await database.client.admin.command("hello")
    return "setName" in hello or hello.get("msg") == "isdbgrid"
