"""Checks a named connection, and decides what a task may do with it.

A task says `connection = "shop"`. The submit binds that table: it adds the plugin, the address, and `connection_url`,
which records the connection's URL and fingerprint at that time. So every node can describe the task without having the
credentials. A job binds the table again, to the connection as it is then, and adds the credentials.

The fingerprint changes when the connection leads to another database. A cursor is valid only for one fingerprint.
"""

import base64
import contextlib
import hashlib
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit

import msgspec
from msgspec.structs import asdict, replace

from collect_node._plugin.hosts import InvalidHost, has_parent_segment, normalize_host, parse_hosts
from collect_node._plugin.options import NEEDS_SECRET, check_hosts
from collect_node.plugin import InvalidOption, Permanent, Plugin, System
from collect_node.schema.connections import NAME_PATTERN, ConnectionInfo, ConnectionPatch, ConnectionSpec
from collect_node.schema.spec import PluginTable, TaskSpec
from node.base.systems import load_systems
from node.spec import addresses
from node.spec.problems import redact_value
from node.spec.tenant_grants import DEFAULT, UPSTREAM
from plugins.catalog.registry import PluginRegistry
from plugins.catalog.traits import TRAITS, get_proxy_name
from plugins.files.stores.schemes import STORE_OPTIONS, get_store_option
from plugins.shared.options.credential_names import Certainty, is_credential, rate_credential
from plugins.shared.options.decoding import OptionErrors, decode_options, list_recipients, list_routed_hosts

CONNECTION_KEYS = frozenset({"connection", "connection_url"})
"""The keys that tie a source or sink to its connection. They are not options of its plugin."""
MAX_URL_LENGTH = 2048
MAX_BYTES = 60_000
"""Bytes of a connection as JSON, with its certificates and keys."""
_SSH_PORT = 22
_PROXY_PORTS = {"http": 80, "socks5": 1080, "socks5h": 1080}
"""The default port for each scheme of a proxy. Both SOCKS schemes let the proxy resolve host names."""
_MAX_SOCKS_LOGIN_BYTES = 255
PROXY_PROBE_URL = "http://connection-test.invalid/"
"""The test of a proxy requests this URL. A proxy checks the login before it finds that the host does not exist."""
BASE_SCHEMES = ("http", "https", *STORE_OPTIONS)
"""The schemes of the connections whose URL is a base, to which a task adds a path."""
_OPTIONS = {"sql": ("tls",), "http": ("auth", "headers", "params")} | {
    option: (option,) for option in STORE_OPTIONS.values()
}
"""The options that a connection may set, by its kind."""
_FORBIDDEN_IN_TASK = ("password", "tls", "auth", *STORE_OPTIONS.values())
_STORE_PASSWORDS = {"s3": "secret_key", "gcs": "service_account_key", "sftp": "password"}
"""The option of a store that takes the password of a connection. For Azure, its form decides."""
_PUBLIC_HEADER = re.compile(r"accept.*|content-type|user-agent|prefer|.*version", re.IGNORECASE)
_SAMPLE_STORE_URLS = ("s3://shop", "sftp://user@db.example.com")

Endpoint = tuple[str, int]
"""A normalized host and a port. For `mongodb+srv` it is `*.domain` and 0, which stands for any port."""


class Connection(msgspec.Struct, frozen=True):
    """A checked connection. Nodes store its JSON as a secret, under the name that `make_connection_key` gives."""

    info: ConnectionInfo
    spec: ConnectionSpec


def make_connection_key(tenant: str, name: str) -> str:
    """Return the name of the secret that holds a connection. No task can refer to a secret with such a name."""
    return f"{name}@{DEFAULT if tenant == UPSTREAM else tenant}"


def list_connection_keys(spec: TaskSpec) -> list[str]:
    """List the keys of the connections that the source and the sinks name, and last the key of the source's proxy."""
    names = [table["connection"] for table in (spec.source, *spec.sink) if "connection" in table]
    if proxy := get_proxy_name(spec.source):
        names.append(proxy)
    return [make_connection_key(spec.tenant, name) for name in names]


# ---- checking a connection


def build_connection(
    name: str, tenant: str, given: ConnectionSpec, registry: PluginRegistry, *, granted: bool
) -> Connection:
    """Check a connection and move the credentials out of its URL. Raises InvalidOption, which never quotes them.

    `granted` says that an admin of the whole mesh adds it, which a proxy and the setting `credentials` require.
    """
    if not re.fullmatch(NAME_PATTERN, name):
        raise InvalidOption("name", "is not valid", allowed="1 to 63 letters, digits, _ and -")
    if len(given.url) > MAX_URL_LENGTH or len(msgspec.json.encode(given)) > MAX_BYTES:
        raise InvalidOption("url", f"may have {MAX_URL_LENGTH} characters, and the connection {MAX_BYTES:,} bytes")

    if describes_proxy(given):
        return build_proxy(name, tenant, given, granted=granted)

    scheme = addresses.get_scheme(given.url)
    kind = _choose_kind(given.url)
    for option, value in given.options.items():
        # `tls` is a single value, and each other option is a table.
        if option not in _OPTIONS.get(kind, ()) or isinstance(value, dict) == (option == "tls"):
            raise InvalidOption("options", f"cannot have such a {option[:64]!r}", allowed=list(_OPTIONS.get(kind, ())))
    if any(map(_is_secret_reference, _walk_values(given.options))):
        raise InvalidOption("options", "name a secret", remedy="give the value itself; it is stored as a secret")

    spec = _normalize_file(given, scheme) if scheme in addresses.DATABASE_FILES else _split_credentials(given, scheme)
    tunnel = f"{spec.ssh.user}@{spec.ssh.host}:{spec.ssh.port}" if spec.ssh else None
    tls_files = tuple(file for file, text in asdict(spec.tls).items() if text) if spec.tls else ()
    info = ConnectionInfo(
        name=name,
        tenant=tenant,
        url=spec.url,
        plugin="" if scheme in STORE_OPTIONS else kind,
        options=tuple(sorted(spec.options)),
        ssh=tunnel,
        tls=tls_files,
        allow_sql=spec.allow_sql,
        credentials=spec.credentials,
        granted=granted,
        limited_to=spec.nodes,
    )

    connection = Connection(info, spec)
    if spec.credentials:
        _check_granted_credentials(connection)
        if scheme != "s3":  # a stand-in for the password that the command will print
            connection = fill_password(connection, "value")
    _check_options(connection, registry)

    place = _hash_place(spec)
    return Connection(replace(info, fingerprint=place, place=place), spec)


def describes_proxy(spec: ConnectionSpec) -> bool:
    """Check whether a connection is meant as a proxy: it has `proxy` set, or its URL has a SOCKS scheme."""
    return spec.proxy or addresses.get_scheme(spec.url).startswith("socks")


def build_proxy(name: str, tenant: str, given: ConnectionSpec, *, granted: bool) -> Connection:
    """Check the connection of a proxy, and move the password out of its URL. Raises InvalidOption."""
    if not granted:  # a proxy resolves names itself, so it could lead beyond the networks of the tenant
        remedy = "ask one of them to add it with --tenant"
        raise InvalidOption("proxy", "can be added only by an admin of the whole mesh", remedy=remedy)
    scheme = addresses.get_scheme(given.url)
    if scheme not in _PROXY_PORTS:
        raise InvalidOption("url", "is not the address of a proxy", allowed=["http://HOST:PORT", "socks5://HOST:PORT"])
    for setting in ("options", "tls", "ssh", "allow_sql", "credentials"):
        if getattr(given, setting):
            raise InvalidOption(setting, "cannot be used with a proxy", remedy="remove it")

    parts = _split_url(given.url)
    if parts.path.strip("/") or parts.query or len(check_hosts("url", given.url)) != 1:
        raise InvalidOption("url", "of a proxy must have one host, and no path or query", remedy="remove the rest")
    try:
        port = parts.port or _PROXY_PORTS[scheme]
    except ValueError:
        raise InvalidOption("url", "has no valid port", allowed="1 to 65535") from None

    password = given.password or unquote(parts.password or "")
    if password and not parts.username:
        raise InvalidOption("url", "has no user for the password", remedy=f"write it as {scheme}://USER@HOST:PORT")
    login = (unquote(parts.username or ""), password)
    if scheme != "http" and not all(text.isascii() and len(text) <= _MAX_SOCKS_LOGIN_BYTES for text in login):
        allowed = f"a user and a password of up to {_MAX_SOCKS_LOGIN_BYTES} ASCII characters"
        raise InvalidOption("url", "has a login that cannot be sent to a SOCKS proxy", allowed=allowed)

    host = normalize_host(parts.hostname or "", http=True)
    user = f"{parts.username}@" if parts.username else ""
    url = f"{scheme.removesuffix('h')}://{user}{f'[{host}]' if ':' in host else host}:{port}"
    info = ConnectionInfo(
        name=name, tenant=tenant, url=url, plugin="http", granted=True, proxy=True, limited_to=given.nodes
    )
    return Connection(info, ConnectionSpec(url=url, password=password or None, nodes=given.nodes, proxy=True))


def _check_granted_credentials(connection: Connection) -> None:
    """Check a connection whose `credentials` names a role or a command in node.toml. Raises InvalidOption.

    An admin of the whole mesh must add it. It cannot be a database file, or have a password or key of its own.
    """
    spec = connection.spec
    if not connection.info.granted:
        raise InvalidOption(
            "credentials",
            "can be set only by an admin of the whole mesh",
            remedy="ask one of them to add the connection with --tenant",
        )
    if addresses.get_scheme(spec.url) in addresses.DATABASE_FILES:
        raise InvalidOption("credentials", "have no effect on a database that is a file", remedy="remove them")

    store = spec.options.get(get_store_option(spec.url), {})
    headers = map(str.lower, spec.options.get("headers", {}))
    if spec.password or any(map(is_credential, store)) or "authorization" in headers or "auth" in spec.options:
        raise InvalidOption("credentials", "cannot be used with a password, a key or auth", remedy="give only one")


def fill_password(connection: Connection, password: str) -> Connection:
    """Return the connection with `password`, which its `credentials` command has printed. Raises InvalidOption."""
    spec = replace(connection.spec, password=password)
    if spec.url.startswith(BASE_SCHEMES):
        spec = _split_credentials(spec, addresses.get_scheme(spec.url))
    return Connection(connection.info, spec)


def _choose_kind(url: str) -> str:
    """Return the default plugin of a connection, or the option of its file store. Raises InvalidOption."""
    if (system := addresses.find_system(url)) is not None:
        return system.default_plugin
    if option := STORE_OPTIONS.get(addresses.get_scheme(url)):
        return option
    raise InvalidOption(
        "url",
        "has no known scheme",
        allowed=addresses.list_known_schemes(),
        remedy="\n".join(load_systems().describe_broken()) or None,
    )


def _normalize_file(spec: ConnectionSpec, scheme: str) -> ConnectionSpec:
    if spec.password or spec.ssh or spec.tls:
        raise InvalidOption("url", "names a file, which has no password, SSH tunnel or TLS files")
    return replace(spec, url=f"{scheme}:" + addresses.build_source(spec.url)["path"])


def _split_url(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        if "#" not in url and "@" not in parts.path + parts.query.partition("=")[0] and not re.search(r"[\s{]", url):
            return parts
    except ValueError:
        pass
    raise InvalidOption("url", "is not a valid URL", remedy="percent-encode characters such as / # ? @ in the password")


def _split_credentials(spec: ConnectionSpec, scheme: str) -> ConnectionSpec:
    """Move the password out of the URL. For HTTP and file stores, also move the user and the query into the options."""
    parts = _split_url(spec.url[len(scheme) + 1 :])
    login, _, servers = parts.netloc.rpartition("@")
    user, _, in_url = login.partition(":")
    query = parse_qsl(parts.query, keep_blank_values=True)
    password = spec.password or unquote(in_url) or dict(query).get("password") or None

    if scheme not in BASE_SCHEMES:  # a database
        kept = "&".join(pair for pair in parts.query.split("&") if not pair.startswith("password="))
        url = f"{scheme}://{f'{user}@' if user else ''}{servers}{parts.path}{f'?{kept}' if kept else ''}"
        return replace(spec, url=url, password=password)

    options = dict(spec.options)
    user = unquote(user)
    password = spec.password or unquote(in_url)
    if option := STORE_OPTIONS.get(scheme):
        if user and option in ("azure", "sftp"):  # it is part of the address: a container, or a login
            servers = f"{quote(user, safe='')}@{servers}"
        url = f"{scheme}://{servers}{parts.path}"
        options[option] = _build_store_options(url, user, password, parts.query, options.get(option, {}))
    else:
        if query:
            options["params"] = _group_parameters(query) | options.get("params", {})
        if password or user:
            headers = options.get("headers", {})
            if "auth" in options or "authorization" in map(str.lower, headers):
                raise InvalidOption("password", "cannot be used with auth or Authorization", remedy="give only one")
            basic = f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"
            # A password without a user in the URL is a token.
            options["headers"] = headers | {"Authorization": basic if login else f"Bearer {password}"}
    return replace(spec, url=f"{scheme}://{servers}{parts.path}", password=None, options=options)


def _build_store_options(url: str, user: str, password: str, query: str, given: dict[str, Any]) -> dict[str, Any]:
    """Build the table for a file store. A connection string is taken apart, because it also names the server."""
    from plugins.files.stores.clouds import Azure, classify_azure_secret

    option = get_store_option(url)
    table = dict(parse_qsl(query, keep_blank_values=True))
    if option == "azure" and "sig" in table:
        table = {"sas_token": query}
    if option == "s3" and user:
        table["access_key"] = user
    if password:
        table[classify_azure_secret(password) if option == "azure" else _STORE_PASSWORDS[option]] = password

    if option != "azure":
        return table | given
    try:
        azure = msgspec.convert(table | given, Azure)
    except msgspec.ValidationError as error:
        raise InvalidOption("options/azure", f"is not valid: {error}") from None
    return {name: value for name, value in asdict(azure.resolve_account(url)).items() if value}


def _group_parameters(query: list[tuple[str, str]]) -> dict[str, str | list[str]]:
    grouped = {name: [value for other, value in query if other == name] for name, _ in query}
    return {name: values[0] if len(values) == 1 else values for name, values in grouped.items()}


def choose_probe_role(info: ConnectionInfo) -> str:
    """Return the role of the plugin that tests a connection: "source", or "sink" if its system has no source."""
    system = addresses.find_system(info.url)
    return "sink" if system is not None and not system.source else "source"


def build_probe_table(info: ConnectionInfo, schema: str = "") -> PluginTable:
    """Build the smallest source or sink table that tests a connection. `schema` replaces the default SQL schema."""
    if info.proxy:
        return {"plugin": "http", "url": PROXY_PROBE_URL, "proxy": info.name}

    table: PluginTable = {"connection": info.name, "plugin": info.plugin}
    if not info.plugin:
        table |= {"plugin": "lines", "path": "*"}
    elif (system := addresses.find_system(info.url)) is not None:
        if system.table_option and not system.source:
            table[system.table_option] = "probe"
        table |= system.probe_options
    return table | ({"schema": schema} if schema else {})


def _check_options(connection: Connection, registry: PluginRegistry) -> None:
    """Check that the plugin of a connection accepts its address and its options. Raises InvalidOption."""
    table = build_probe_table(connection.info)
    spec = connection.spec
    find_plugin = registry.get_source if choose_probe_role(connection.info) == "source" else registry.get_sink
    try:
        plugin = find_plugin(table["plugin"])
    except Permanent as error:
        raise InvalidOption("url", f"cannot be used, because the {error}") from None

    table = add_options(bind_table(table, connection.info, plugin), build_options(connection, lambda _: "value"))
    try:
        decode_options(plugin.Options, extract_options(table))
    except OptionErrors as error:
        problem = error.problems[0]
        option = problem.pointer.split("/")[1] if problem.pointer else "url"
        if option not in (*table, "url", "path", "password"):
            raise InvalidOption(
                "url",
                f"cannot be tested without the option {option}",
                remedy=f"give it a default in the plugin {table['plugin']}, or add it to probe_options of its System",
            ) from None
        field = "url" if problem.pointer in ("/url", "/path") else f"options{problem.pointer}"
        remedy = None if problem.code == NEEDS_SECRET else problem.remedy  # a connection holds its own credentials
        raise InvalidOption(field, problem.message, allowed=problem.allowed, remedy=remedy) from None

    if (spec.ssh or spec.tls) and not connection.info.plugin:  # only a file store names no plugin
        raise InvalidOption("ssh" if spec.ssh else "tls", "cannot be used with a file store", remedy="remove it")
    if spec.ssh is not None:
        check_hosts("ssh/host", f"[{spec.ssh.host}]" if ":" in spec.ssh.host else spec.ssh.host)
    if spec.allow_sql and not TRAITS[connection.info.plugin].has_dialect:
        raise InvalidOption("allow_sql", "has no effect, because this is not an SQL database", remedy="remove it")
    if len(spec.nodes) > 100 or not all(0 < len(node) <= 64 for node in spec.nodes):
        raise InvalidOption("nodes", "must be up to 100 names of nodes")


def _parse_endpoints(url: str) -> list[Endpoint]:
    scheme = addresses.get_scheme(url)
    parts = urlsplit(url[len(scheme) + 1 :])
    if addresses.uses_sqlalchemy(url):
        return [(parts.hostname or "localhost", parts.port or 0)]
    system = addresses.find_system(url)
    if system is not None and not parts.netloc:  # such as acme:///folder; `_check_options` has accepted it
        return []

    default_port = _SSH_PORT if system is None else system.ports[scheme]
    endpoints = []
    for host, server in zip(check_hosts("url", url), parts.netloc.rpartition("@")[2].split(","), strict=True):
        port = urlsplit(f"//{server}").port or default_port
        # An SRV record may name any host in the parent domain.
        parent = host.partition(".")[2] if host.count(".") > 1 else host
        endpoints.append((f"*.{parent}" if scheme == "mongodb+srv" else host, port))
    return endpoints


def list_servers(spec: ConnectionSpec) -> list[Endpoint]:
    """List the host and port of each server that holds a connection's data; `[]` for a database file.

    Its SSH server and the server at which it signs in are left out. `list_endpoints` includes them.
    """
    if get_store_option(spec.url):
        from plugins.files.stores.address import locate_server

        return _parse_endpoints(locate_server(spec.url, spec.options))
    return [] if spec.url.startswith(("duckdb:", "sqlite:")) else _parse_endpoints(spec.url)


def list_sign_in_urls(spec: ConnectionSpec) -> list[str]:
    auth = spec.options.get("auth", {})
    return [auth[option] for option in ("url", "token_url") if auth.get(option)]


def list_endpoints(spec: ConnectionSpec) -> frozenset[Endpoint]:
    """Return the host and port of every server of a connection: those for its data, for signing in and for SSH."""
    urls = list_sign_in_urls(spec)
    if spec.ssh is not None:
        urls.append(f"ssh://{f'[{spec.ssh.host}]' if ':' in spec.ssh.host else spec.ssh.host}:{spec.ssh.port}")
    return frozenset([*list_servers(spec), *(endpoint for url in urls for endpoint in _parse_endpoints(url))])


def _hash_place(spec: ConnectionSpec) -> str:
    """Hash the parts of a connection that decide which data it leads to, without credentials and driver settings."""
    parts = urlsplit(spec.url)
    # PostgreSQL's default database has the name of the user.
    path = parts.path.strip("/") or (parts.username if parts.scheme.startswith("postgres") else "")
    servers = parts.hostname if parts.scheme == "mongodb+srv" else sorted(list_servers(spec))
    selectors = [pair for pair in parse_qsl(parts.query) if pair[0] in ("db", "socket")]
    selectors += sorted((name, str(value)) for name, value in spec.options.get("params", {}).items())

    store = ""
    if parts.scheme in STORE_OPTIONS:
        store = parts.netloc + urlsplit(spec.options.get("azure", {}).get("endpoint", "")).path

    place = [
        servers,
        store,
        path,
        urlencode([pair for pair in selectors if not is_credential(pair[0], in_request=True)]),
        spec.ssh and (spec.ssh.host, spec.ssh.port),
    ]
    return hashlib.blake2b(msgspec.json.encode(place), digest_size=4).hexdigest()


# ---- changing a connection


def patch_connection(
    stored: Connection, patch: ConnectionPatch, given: Collection[str], registry: PluginRegistry
) -> Connection:
    """Apply the fields of `patch` that were `given`. Raises InvalidOption.

    Stored credentials never go to another server: whoever chooses that server could read them there.
    """
    old = stored.spec
    info = stored.info

    def build_from(base: ConnectionSpec) -> Connection:
        changes = {name: getattr(patch, name) for name in ("tls", "ssh") if name in given}
        changes |= {name: getattr(patch, name) for name in ("url", "allow_sql") if getattr(patch, name) is not None}
        spec = replace(base, nodes=patch.nodes, **changes)
        if patch.password:
            spec = _replace_password(spec, patch.password)
        spec = replace(spec, options=_merge_options(spec.options, patch.options))
        return build_connection(info.name, info.tenant, spec, registry, granted=info.granted)

    if patch.url and ":" in patch.url.partition("://")[2].rpartition("@")[0]:
        raise InvalidOption("url", "contains a password", remedy="give it as password")
    changed = build_from(old)
    if _describe_route(changed.spec) == _describe_route(old):
        return changed

    public = {name: value for name, value in old.options.items() if name == "tls"}
    had_credentials = old.password or public != old.options
    gives_credentials = patch.password or patch.options.keys() - {"tls"}
    if had_credentials and not gives_credentials:
        raise InvalidOption("password", "is needed again, because the server changes", remedy="enter the credentials")
    return build_from(replace(old, password=None, options=public))


def _describe_route(spec: ConnectionSpec) -> object:
    """Return the parts of a connection that decide which servers get its credentials, to compare two connections.

    Besides the servers, these include the URL's query and headers such as `Host`, which may name a host too. With a
    third party's driver, so may the name of the database.
    """
    if spec.proxy:
        return spec.url

    scheme = addresses.get_scheme(spec.url)
    parts = urlsplit(spec.url[len(scheme) + 1 :])
    record = parts.hostname if scheme == "mongodb+srv" else None  # `list_servers` has only its domain
    path = parts.path if addresses.uses_sqlalchemy(spec.url) else ""
    headers = [list_routed_hosts(table.get("headers")) for table in (spec.options, spec.options.get("auth", {}))]
    return scheme, record, path, parts.query, headers, list_servers(spec), list_sign_in_urls(spec), spec.ssh


def list_lost_options(old: ConnectionSpec, patch: ConnectionPatch, new: ConnectionSpec) -> list[str]:
    """List the options, such as "headers.Accept", that a patch has dropped from a connection without naming them.

    A patch that changes the server drops the stored options, so that no credential reaches the new server.
    """
    lost = []
    for option, table in _merge_options(old.options, patch.options).items():
        if not isinstance(table, dict):
            continue
        for name in table:
            if name in new.options.get(option, {}):
                continue
            is_replaced_by_password = patch.password and is_credential(name, in_request=True)
            if not is_replaced_by_password:
                lost.append(f"{option}.{name}")
    return lost


def _replace_password(spec: ConnectionSpec, password: str) -> ConnectionSpec:
    """Set the password, and remove the option into which `_split_credentials` has moved the earlier one."""
    if store := get_store_option(spec.url):
        removed = dict.fromkeys([_STORE_PASSWORDS.get(store, "account_key"), "sas_token"])
        return replace(spec, password=password, options=_merge_options(spec.options, {store: removed}))
    if spec.proxy or not spec.url.startswith(("http://", "https://")):
        return replace(spec, password=password)

    headers = dict(spec.options.get("headers", {}))
    kind, _, login = str(headers.pop("Authorization", "")).partition(" ")
    if kind == "Basic" and "@" not in spec.url:
        with contextlib.suppress(ValueError):
            user = base64.b64decode(login).decode().partition(":")[0]
            spec = replace(spec, url=spec.url.replace("://", f"://{quote(user, safe='')}@", 1))
    return replace(spec, password=password, options=spec.options | {"headers": headers})


def _merge_options(stored: dict[str, Any], patch: dict[str, Any]) -> dict[str, Any]:
    """Apply a JSON merge patch (RFC 7396)."""
    merged = dict(stored)
    for name, value in patch.items():
        if value is None:
            merged.pop(name, None)
        elif isinstance(value, dict):
            inner = merged.get(name)
            merged[name] = _merge_options(inner if isinstance(inner, dict) else {}, value)
        else:
            merged[name] = value
    return merged


# ---- a connection in a task


def list_sample_connections(name: str) -> list[ConnectionInfo]:
    """List stand-ins for a connection that only the sites know: one of each kind, the most likely first."""
    systems = load_systems().by_name
    names = sorted(systems, key=lambda name: (name != "postgresql", name in addresses.DATABASE_FILES))
    plugins = {_build_sample_url(systems[name]): systems[name].default_plugin for name in names}
    plugins |= dict.fromkeys(_SAMPLE_STORE_URLS, "")
    return [ConnectionInfo(name=name, tenant="", url=url, plugin=plugin) for url, plugin in plugins.items()]


def _build_sample_url(system: System) -> str:
    address = "user@db.example.com/shop" if system.table_option else "db.example.com"
    return system.example_url or f"{next(iter(system.ports))}://{address}"


def extract_options(table: PluginTable) -> PluginTable:
    """Return only the plugin's own options from the table of a source."""
    return {name: value for name, value in table.items() if name not in {"plugin", "placement", *CONNECTION_KEYS}}


def choose_plugin(table: PluginTable, info: ConnectionInfo, role: str) -> Any:
    """Return the plugin of a table. By default the scheme chooses it, or the suffix of `path`. Raises InvalidOption."""
    path = table.get("path")
    if "plugin" in table:
        return table["plugin"]
    if info.plugin and not (TRAITS[info.plugin].is_api and path):
        system = addresses.find_system(info.url)
        try:
            return addresses.choose_system_plugin(system, role) if system else info.plugin
        except addresses.InvalidAddress as error:
            raise InvalidOption("connection", f"does not fit: {error}", remedy="choose another connection") from None
    build = addresses.build_source if role == "source" else addresses.build_sink
    try:
        return build(path if isinstance(path, str) else info.url)["plugin"]
    except addresses.InvalidAddress:
        raise InvalidOption("plugin", "is missing", remedy='name the format, such as plugin = "parquet"') from None


def bind_table(table: PluginTable, info: ConnectionInfo, plugin: type[Plugin]) -> PluginTable:
    """Return the table of a source or sink, bound to a connection: with its current address and `connection_url`.

    Raises InvalidOption if the plugin cannot use the connection, or if the table has credentials of its own or an
    address outside the connection.
    """
    if info.proxy:
        remedy = f'give the source its own address, and write proxy = "{info.name}"'
        raise InvalidOption("connection", f"names {info.name!r}, which is a proxy", remedy=remedy)

    fields = plugin.Options.__struct_encode_fields__
    is_file = info.url.startswith(("duckdb:", "sqlite:")) or get_store_option(info.url)
    option = "path" if is_file or "url" not in fields else "url"

    needed = [option, *info.options]
    if info.url.startswith("http"):
        needed.append("headers")
    if TRAITS[info.plugin].has_dialect:
        needed.append("password")
    if not set(needed).issubset(fields):
        raise InvalidOption("plugin", f"cannot use the connection {info.name!r}", remedy="leave out plugin")
    for name in _FORBIDDEN_IN_TASK:
        if name in table:
            raise InvalidOption(
                name, "cannot be used with connection", remedy="remove it, and set it on the connection"
            )

    if _is_secret_reference(table.get(option)):
        raise InvalidOption(option, "cannot be a secret with connection", remedy="remove one of the two")

    bound = _move_addresses(table, option, info)
    if (scheme := addresses.get_scheme(info.url)) in addresses.DATABASE_FILES:
        bound.pop("engine", None)
        bound = addresses.build_database_file(str(bound["path"]), scheme) | bound
    for request in list_requests(bound):
        _check_request(request)
    return bound | {"connection_url": f"{info.url}#{info.fingerprint}"}


def _strip_engine(url: str) -> str:
    return url.partition(":")[2] if addresses.get_scheme(url) in addresses.DATABASE_FILES else url


def list_requests(table: PluginTable) -> list[PluginTable]:
    """List the table itself and the `parent` requests of an HTTP source."""
    parents = table.get("parent", [])
    return [
        table,
        *(parent for parent in (parents if isinstance(parents, list) else [parents]) if isinstance(parent, dict)),
    ]


def _change_requests(table: PluginTable, change: Callable[[PluginTable], PluginTable]) -> PluginTable:
    changed = change(table)
    parents = table.get("parent")
    if isinstance(parents, list):
        return changed | {"parent": [change(parent) if isinstance(parent, dict) else parent for parent in parents]}
    return changed | {"parent": change(parents)} if isinstance(parents, dict) else changed


def _move_addresses(table: PluginTable, option: str, info: ConnectionInfo) -> PluginTable:
    """Put the connection's URL in front of each relative address, or in place of the URL that it had before."""
    before = str(table.get("connection_url", info.url)).partition("#")[0]

    def move_address(request: PluginTable) -> PluginTable:
        given = str(request.get(option, ""))
        base = _strip_engine(info.url)
        if given in ("", base, _strip_engine(before)):
            return request | {option: base}
        if not info.url.startswith(BASE_SCHEMES):
            raise InvalidOption(option, "cannot be used with connection, which has the address", remedy="remove it")
        if given.startswith("{parent") and table.get("parent"):  # a response names it; see `EndpointReader`
            return request

        rest = _strip_base(given, before) or _strip_base(given, base) or given
        path = rest if get_store_option(base) else re.split(r"[?#]", rest)[0]
        if addresses.get_scheme(rest) or rest.startswith("//") or has_parent_segment(path):
            raise InvalidOption(
                option, f"lies outside the connection {info.name!r}", remedy=f"give a path relative to {base}"
            )
        return request | {option: join_address(base, rest)}

    return _change_requests(table, move_address)


def join_address(base: str, path: str) -> str:
    """Join a base and a relative path. In a file store, `?` is a wildcard and does not begin a query."""
    is_query = path.startswith("?") and not get_store_option(base)
    return base + path if is_query else f"{base.rstrip('/')}/{path.removeprefix('/')}"


def unbind_table(table: PluginTable) -> PluginTable:
    """Return the table of a source or sink as a user would write it, without the address of its connection.

    A table that has no such address yet, such as the source of a task with `sites`, is returned unchanged.
    """
    if "connection" in table and "connection_url" not in table:
        return table
    relative = {
        name: value.removeprefix("/") for name, value in strip_connection_url(table).items() if name in ("url", "path")
    }
    return {name: value for name, value in (table | relative).items() if name != "connection_url" and value != ""}


def _strip_base(address: str, base: str) -> str:
    """Return what follows the base in an address, or "" if it does not lie below the base."""
    rest = address.removeprefix(base if address.startswith(f"{base}?") else base.rstrip("/"))
    return rest if rest != address and rest.startswith(("/", "?")) else ""


def _check_request(request: PluginTable) -> None:
    """Raise InvalidOption if a request that uses a connection has a credential header, a secret or `{token}`.

    Credentials belong on the connection, and a task must not choose where the connection's token is sent.
    """
    remedy = "remove it, and set it on the connection"
    headers = request.get("headers")
    if isinstance(headers, dict):
        for name in headers:
            if is_credential(name, in_request=True):
                raise InvalidOption("headers", f"have the credential {name[:64]}", remedy=remedy)

    for option in ("url", "params", "headers", "body"):
        if option not in request:
            continue
        if any(map(_is_secret_or_token, _walk_values(request[option]))):
            raise InvalidOption(option, "cannot hold a secret or {token} if there is a connection", remedy=remedy)


def _walk_values(value: Any) -> Iterator[Any]:
    """Yield a decoded JSON value, and all keys and values that are nested in it."""
    pending = [value]
    while pending:
        value = pending.pop()
        yield value
        if isinstance(value, dict):
            pending += [*value.keys(), *value.values()]
        elif isinstance(value, list | tuple):
            pending += value


def _is_secret_reference(value: Any) -> bool:
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get("secret"), str)


def _is_secret_or_token(value: Any) -> bool:
    """Check whether a value is a text with `{token}`, or a table that begins like a reference to a secret."""
    if isinstance(value, dict):
        return next(iter(value), None) == "secret"
    return isinstance(value, str) and "{token" in value


def find_foreign_recipient(table: PluginTable, plugin: type[Plugin], options: Any) -> str | None:
    """Find an address in a source or sink whose host is not that of its connection, as in a header `Host`.

    Such a host could receive the connection's credentials. Returns the address, redacted and quoted for an error
    message, or None.
    """
    url = table["connection_url"].partition("#")[0]
    if url.startswith(("duckdb:", "sqlite:")) or get_store_option(url):
        return None
    for address in list_recipients(plugin, options):
        with contextlib.suppress(InvalidHost):
            if address == url or parse_hosts(address) == parse_hosts(url):
                continue
        return repr(redact_value(address))
    return None


def strip_connection_url(table: PluginTable) -> PluginTable:
    """Return a source or sink with relative addresses, and with only the fingerprint in `connection_url`.

    Use it to compare tables: a change of the URL that leads to the same data, such as another user or `sslmode`, then
    makes no difference.
    """
    if "connection" not in table:
        return table
    url, _, fingerprint = str(table.get("connection_url")).partition("#")

    def strip_url(request: PluginTable) -> PluginTable:
        named = {name: str(request[name]) for name in ("url", "path") if name in request}
        return request | {
            name: "" if value == url else _strip_base(value, url) or value for name, value in named.items()
        }

    return _change_requests(table, strip_url) | {"connection_url": fingerprint}


def has_moved(table: PluginTable, info: ConnectionInfo) -> bool:
    """Check whether the connection leads to another database than when `bind_table` recorded it in the table."""
    return str(table.get("connection_url")).partition("#")[2] != info.fingerprint


def rebind_spec(spec: TaskSpec, connections: Mapping[str, ConnectionInfo], registry: PluginRegistry) -> TaskSpec:
    """Return a stored task with the addresses that its connections have now.

    A source or sink whose connection is missing or no longer fits is left unchanged, and its jobs fail.
    """

    def rebind(table: PluginTable, find_plugin: Callable[[str], type[Plugin]]) -> PluginTable:
        info = connections.get(make_connection_key(spec.tenant, table["connection"])) if "connection" in table else None
        try:
            return table if info is None else bind_table(table, info, find_plugin(table["plugin"]))
        except InvalidOption:
            return table

    if spec.has_only_steps:
        steps = [
            replace(step, database=step.database and rebind(step.database, registry.get_sink)) for step in spec.steps
        ]
        return replace(spec, steps=steps)

    sinks = [rebind(table, registry.get_sink) for table in spec.sink]
    if spec.targets and spec.targets.source:
        spec = replace(spec, targets=replace(spec.targets, source=rebind(spec.targets.source, registry.get_source)))
    return replace(
        spec,
        source=rebind(spec.source, registry.get_source) if spec.sites is None else spec.source,
        sink=sinks,
    )


def build_options(connection: Connection, name_secret: Callable[[str], str]) -> PluginTable:
    """Return the options that a connection gives to a plugin.

    Each credential becomes `{secret = NAME}`. `name_secret` takes its value and returns the NAME.
    """
    spec = connection.spec
    options = spec.options | ({"password": spec.password} if spec.password else {})
    return {name: _replace_credentials(value, (name,), name_secret) for name, value in options.items()}


def add_options(table: PluginTable, options: PluginTable) -> PluginTable:
    """Add the result of `build_options` to a bound table. Raises InvalidOption if the task sets one of them too."""

    def add_to_request(request: PluginTable) -> PluginTable:
        merged = dict(request)
        for option in options.keys() & {"headers", "params"}:
            own = request.get(option, {})
            if both := {name.lower() for name in own} & {name.lower() for name in options[option]}:
                raise InvalidOption(option, f"have {min(both)}, which the connection sets", remedy="remove it")
            merged[option] = own | options[option]
        return merged

    return options | _change_requests(table, add_to_request)


def is_public_header(name: str) -> bool:
    """Check for a header that only describes the request, such as `Accept`. Any other may hold a credential."""
    return _PUBLIC_HEADER.fullmatch(name) is not None


def _replace_credentials(value: Any, path: tuple[str, ...], name_secret: Callable[[str], str]) -> Any:
    """Replace each credential in a connection's options by a reference to a secret. `path` leads to `value`."""
    if isinstance(value, dict):
        return {name: _replace_credentials(item, (*path, name), name_secret) for name, item in value.items()}
    if isinstance(value, list):
        return [_replace_credentials(item, path, name_secret) for item in value]
    if not isinstance(value, str) or not value or "{token}" in value:  # {token} is a placeholder, not a value
        return value

    in_header = path[-2:-1] == ("headers",)
    is_hidden = not is_public_header(path[-1]) if in_header else is_credential(path[-1], in_request=True)
    # A name such as `project_key` must not count, because a secret is masked in the records too.
    is_random = path[0] == "params" and rate_credential("", value, in_request=True) >= Certainty.POSSIBLE
    return {"secret": name_secret(value)} if is_hidden or is_random else value


def iter_credential_forms(value: str) -> Iterator[str]:
    """Yield a credential, and what a server may repeat of it: the token after `Bearer`, or the password in `Basic`."""
    yield value
    if match := re.fullmatch(r"(bearer|basic|token) +(.+)", value, re.IGNORECASE):
        yield match[2]
        with contextlib.suppress(ValueError):
            if match[1].lower() == "basic":
                user, _, password = base64.b64decode(match[2]).decode().partition(":")
                yield from filter(None, [password or user])  # some APIs take their key as the user


def list_api_credentials(connection: Connection) -> list[str]:
    """List the credentials that the server of an HTTP connection may repeat in its responses."""
    if connection.info.proxy or not connection.spec.url.startswith(("http://", "https://")):
        return []
    credentials: list[str] = []

    def collect_credential(value: str) -> str:
        credentials.extend(iter_credential_forms(value))
        return ""

    build_options(connection, collect_credential)
    return credentials


def iter_tunnel_secrets(spec: ConnectionSpec) -> Iterator[str]:
    """Yield the SSH password, passphrase and private key of a connection, and its TLS key, as far as it has them."""
    ssh = (spec.ssh.password, spec.ssh.passphrase, spec.ssh.private_key) if spec.ssh else ()
    yield from filter(None, (*ssh, spec.tls and spec.tls.key))
