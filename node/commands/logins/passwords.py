"""Completes an address with what the caller's account knows, as psql, mysql, curl and the AWS CLI do.

A password is taken from the first place that has one: the URL, the environment, then the system's usual file. Only
commands use this module. A node never reads these variables and files for a task.
"""

import base64
import os
import re
import stat
import sys
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode

import msgspec
from msgspec.structs import replace

from collect_node._plugin.remedies import use_wording
from collect_node.platform.files import get_permissions
from collect_node.plugin import System
from collect_node.schema.connections import ConnectionSpec, TlsFiles
from node.base.systems import load_systems
from node.commands.terminal.failures import UsageError
from node.commands.terminal.output import print_warning
from node.commands.terminal.text_files import read_text_file
from node.spec.addresses import DATABASE_FILES, find_system, uses_sqlalchemy
from node.spec.target_templates import MARK
from plugins.files.stores.schemes import STORE_OPTIONS

POSTGRESQL_SOCKET_FOLDERS = ("/var/run/postgresql", "/run/postgresql", "/tmp")  # noqa: S108 -- libpq's default
MYSQL_SOCKETS = ("/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock", "/tmp/mysql.sock")  # noqa: S108 -- as above
MAX_PROMPTS = 3
"""How often a command asks for a password."""

_URL = re.compile(
    r"(?P<scheme>[a-z][a-z0-9+._-]*)://(?:(?P<user>[^:/?#]*)(?::(?P<password>[^/?#]*))?@)?(?P<server>[^/?#@]*)"
    r"(?P<path>[^?]*)(?:\?(?P<query>.*))?",
    re.IGNORECASE | re.DOTALL,
)
_SERVER = re.compile(r"(?P<host>\[[^\]]*\]|[^:]*)(?::(?P<port>[0-9]*|[0-9]*\{target\.[^{}]+\}))?")
_ENCODED_PLACEHOLDER = re.compile(r"%7Btarget\..+?%7D")
_DRIVER_SCHEME = re.compile(r"^(postgresql|postgres|mysql|mariadb)(?:\+\w+)?://")
_MISTYPED_SCHEME = re.compile(r"([a-z][a-z0-9+.-]*)(?::|;?//)")
_URL_WITHOUT_SCHEME = re.compile(r"[^/:]+:[^/]*@|([^/]+@)?[\w.-]+:[0-9]{4,5}(/|$)")
_PGPASS_LINE = re.compile(r"((?:[^:\\]|\\.)*):" * 4 + r"((?:[^:\\]|\\.|\\$)*)")
_TLS_PARAMETERS = {
    "ca": ("sslrootcert", "ssl-ca", "ssl_ca", "tlscafile", "ssl_ca_certs", "cafile"),
    "cert": ("sslcert", "ssl-cert", "ssl_cert", "tlscertificatekeyfile", "ssl_certfile", "certfile"),
    "key": ("sslkey", "ssl-key", "ssl_key", "ssl_keyfile", "keyfile"),
}
"""Field of `TlsFiles` -> the parameters with which the systems' own clients name that file."""
_AWS_ROLE_SETTINGS = frozenset({"role_arn", "sso_session", "sso_start_url", "credential_process"})
"""With one of these in a profile, botocore chooses the keys."""


class _Url(msgspec.Struct, kw_only=True):
    """The decoded parts of a server's URL. `host` may list several servers. `files`: TLS file -> its path."""

    scheme: str
    user: str
    password: str | None
    host: str
    port: str
    path: str
    query: list[tuple[str, str]]
    files: dict[str, str] = {}

    def __str__(self) -> str:
        """Join the parts, without the password."""
        user = f"{quote(self.user, safe='')}@" if self.user else ""
        host = f"[{self.host}]" if ":" in self.host and "," not in self.host else self.host
        query = f"?{urlencode(self.query, safe='/:,', quote_via=quote)}" if self.query else ""
        text = f"{self.scheme}://{user}{host}{self.port and ':'}{self.port}{self.path}{query}"
        return _ENCODED_PLACEHOLDER.sub(lambda match: unquote(match[0]), text)

    def get_parameter(self, *names: str) -> str:
        return next((value for name, value in reversed(self.query) if name.lower() in names), "")

    def pop_parameter(self, *names: str) -> str:
        value = self.get_parameter(*names)
        self.query = [pair for pair in self.query if pair[0].lower() not in names]
        return value


def complete_connection(spec: ConnectionSpec) -> ConnectionSpec:
    """Add the user, the password, the TLS files and other defaults of the caller. What `spec` has already is kept.

    The URL of the result has no password. Credentials for HTTP are put into `options["headers"]`, and those for a file
    store into its table, such as `options["s3"]`. Paths are returned unchanged. Raises UsageError, whose text never
    contains the password.
    """
    spec = replace(spec, url=_normalize_scheme(spec.url))
    match = _URL.fullmatch(spec.url)
    scheme = match["scheme"].lower() if match else ""

    if scheme == "s3":
        options = _find_s3_options(spec.options.get("s3", {}), needs_keys=not spec.credentials)
        return replace(spec, options={**spec.options, "s3": options})
    if match is None:  # not a URL
        return spec
    # `credentials` names a credential that the nodes grant, such as a role or a command that prints a password.
    if spec.credentials:  # they take the place of the caller's password
        if scheme in ("http", "https", *STORE_OPTIONS):
            return spec
        completed = complete_connection(replace(spec, credentials=None))  # for the user and the TLS files
        return replace(completed, password=spec.password or match["password"], credentials=spec.credentials)

    if STORE_OPTIONS.get(scheme) == "azure":
        return _complete_azure(spec, match)
    if scheme == "sftp":
        return _complete_sftp(spec, match)
    if scheme == "gs" and not (spec.password or spec.options.get("gcs", {}).get("service_account_key")):
        return _complete_gcs(spec)
    if scheme in ("http", "https"):
        return _complete_http(spec, match)

    system = find_system(spec.url)
    if system is None or scheme in DATABASE_FILES:
        return spec
    if uses_sqlalchemy(spec.url):
        return _complete_sqlalchemy(spec, match, system)
    return _complete_server(spec, match, system)


def _complete_azure(spec: ConnectionSpec, match: re.Match[str]) -> ConnectionSpec:
    has_secret = bool(spec.password or match["password"] or "sig=" in (match["query"] or ""))
    azure = _find_azure_options(spec.url, spec.options.get("azure", {}), has_secret=has_secret)
    return replace(spec, options={**spec.options, "azure": azure})


def _complete_gcs(spec: ConnectionSpec) -> ConnectionSpec:
    file = os.environ.get("GOOGLE_APPLICATION_CREDENTIALS")
    key = {"service_account_key": read_text_file(file, "GOOGLE_APPLICATION_CREDENTIALS")} if file else {}
    return replace(spec, options={**spec.options, "gcs": spec.options.get("gcs", {}) | key})


def _complete_sqlalchemy(spec: ConnectionSpec, match: re.Match[str], system: System) -> ConnectionSpec:
    url = _split_url(match)
    password = url.pop_parameter("password") or os.environ.get(system.password_variable)
    password = spec.password or url.password or password or _read_netrc(url.host, url.user)[1]
    return replace(spec, url=str(url), password=password)


def _complete_server(spec: ConnectionSpec, match: re.Match[str], system: System) -> ConnectionSpec:
    """Move the password and the TLS files out of a server's URL, and add the defaults of the system's own client."""
    url = _split_url(match)
    parameter = url.pop_parameter("password")
    stated = spec.password or url.password or parameter or None
    url.password = stated
    if not system.password_variable:  # commands then take a password only from the URL
        return replace(spec, url=str(url), password=url.password)

    if url.get_parameter("sslrootcert") != "system":  # libpq's word for the certificates of the system, not a file
        url.files["ca"] = url.pop_parameter(*_TLS_PARAMETERS["ca"])
    url.files |= {name: url.pop_parameter(*_TLS_PARAMETERS[name]) for name in ("cert", "key")}

    if url.scheme in ("postgresql", "postgres"):
        _complete_postgresql(url, is_tunneled=spec.ssh is not None)
    elif url.scheme in ("mysql", "mariadb"):
        _complete_mysql(url, is_tunneled=spec.ssh is not None)
    elif not (password := url.password or os.environ.get(system.password_variable)):
        url.user, url.password = _read_netrc(url.host, url.user)
    elif url.user or url.password or not url.scheme.startswith("mongodb"):  # MongoDB has no password without a user
        url.password = password

    if MARK in url.host:  # a list of targets chooses it, and the caller's defaults are not meant for any host
        url.password = stated
    return replace(spec, url=str(url), password=url.password, tls=_read_tls_files(url.files, spec.tls))


def prompt_password(spec: ConnectionSpec) -> ConnectionSpec | None:
    """Ask for the password after the server has refused a login (error code "credentials").

    Returns None if there is no terminal, the address takes no password, or the user enters nothing.
    """
    match = _URL.fullmatch(spec.url)
    takes_password = spec.proxy or bool(name_password_sources(spec.url))
    if match is None or not takes_password or not (sys.stdin.isatty() and sys.stderr.isatty()):
        return None

    import getpass

    user = f"{unquote(match['user'])}@" if match["user"] else ""
    try:
        password = getpass.getpass(f"Password for {user}{match['server']}: ")
    except EOFError:
        return None
    return replace(spec, password=password) if password else None


def name_password_sources(url: str) -> str:
    """Name the variable and the file in which the password of this URL is looked up; "" if there are none."""
    system = find_system(url)
    return f"{system.password_variable} or {system.password_file}" if system and system.password_variable else ""


def describe_password_sources(url: str) -> str:
    """Say where a command looks for the password of this URL, as the remedy for a refused login. May be empty."""
    if (match := _URL.fullmatch(url)) and MARK in match["server"].partition(":")[0]:
        return (
            "a host from the list gets only a password that is tied to it: by its line in ~/.pgpass, or by "
            "--set source.password.secret=DB with the variables COLLECT_SECRET_DB and COLLECT_SECRET_DB__HOSTS"
        )
    sources = name_password_sources(url)
    prompt = "" if MARK in url else ", or a prompt on a terminal"
    return f"the password is taken from the URL, {sources}{prompt}" if sources else ""


def _normalize_scheme(address: str) -> str:
    """Accept the URLs of JDBC and SQLAlchemy. Refuse a mistyped URL, which as a sink would become a folder."""
    if address.startswith("jdbc:"):
        from node.commands.logins.jdbc import convert_jdbc_url

        address = convert_jdbc_url(address)
    address = _DRIVER_SCHEME.sub(r"\1://", address)
    if "://" not in address and _is_mistyped_url(address) and not os.path.exists(address.partition("/")[0]):  # noqa: PTH110 -- never raises
        raise UsageError("a URL has the form scheme://user@host:port/database; if this is a path, begin it with ./")
    return address


def _is_mistyped_url(address: str) -> bool:
    match = _MISTYPED_SCHEME.match(address)
    if match and match[1] not in DATABASE_FILES and match[1] in (*STORE_OPTIONS, *load_systems().by_scheme):
        return True
    return _URL_WITHOUT_SCHEME.match(address) is not None


def _split_url(match: re.Match[str]) -> _Url:
    """Decode a match of `_URL`. Raises UsageError."""
    is_list = "," in match["server"]
    server = None if is_list else _SERVER.fullmatch(match["server"])
    query = match["query"] or ""
    # An unescaped / or ? in a password ends the server part early, and so moves the @ into the path or the query.
    if "@" in match["path"] or (server is None and "@" in query):
        raise UsageError("the URL cannot be parsed; in a password, write / as %2F, ? as %3F, # as %23 and @ as %40")

    port = (server and server["port"]) or ""
    is_malformed = server is None and not is_list
    if is_malformed or (port and not _is_port(port)):
        raise UsageError("the port in the URL must be a number from 1 to 65535, as in scheme://user@host:5432/database")

    return _Url(
        scheme=match["scheme"].lower(),
        user=unquote(match["user"] or ""),
        password=match["password"] and unquote(match["password"]),
        host=unquote(server["host"]).strip("[]") if server else match["server"],
        port=port,
        path=match["path"],
        query=parse_qsl(query.replace("+", "%2B"), keep_blank_values=True),
    )


def _is_port(text: str) -> bool:
    return MARK in text or 0 < int(text[:6]) < 1 << 16


def _complete_postgresql(url: _Url, *, is_tunneled: bool) -> None:
    """Apply libpq's defaults. A Unix socket becomes the parameter `socket`, with the host `localhost`."""
    database = _fill_postgresql_address(url)

    # `names` and `port` are those under which ~/.pgpass is searched.
    port = url.port or "5432"
    names = [url.host or "localhost"]
    if "," in url.host:
        servers = _list_postgresql_servers(url.host, url.port)
        url.host = ",".join(f"{host}:{number}" for host, number in servers)
        url.port = ""
        names = [servers[0][0].strip("[]")]
        port = servers[0][1]

    if url.host.startswith("/") or not (url.host or is_tunneled):
        folders = [url.host] if url.host else POSTGRESQL_SOCKET_FOLDERS
        _use_socket(url, [f"{folder.rstrip('/')}/.s.PGSQL.{port}" for folder in folders])
        names.append("localhost")
    url.host = url.host or "localhost"

    if not url.get_parameter("socket"):
        _find_postgresql_tls_files(url)
    url.password = url.password or os.environ.get("PGPASSWORD") or _read_pgpass(names, port, database, url.user)


def _fill_postgresql_address(url: _Url) -> str:
    """Take the user, host, port and database from the query, the URL or the environment. Returns the database."""
    get = os.environ.get
    url.user = url.pop_parameter("user") or url.user or get("PGUSER") or _read_user_name()
    url.host = url.pop_parameter("host") or url.host or get("PGHOST", "")
    url.port = url.pop_parameter("port") or url.port or get("PGPORT", "")
    database = url.pop_parameter("dbname") or unquote(url.path[1:]) or get("PGDATABASE") or url.user
    url.path = f"/{quote(database, safe='')}"
    return database


def _list_postgresql_servers(hosts: str, ports: str) -> list[tuple[str, str]]:
    """Pair libpq's list of hosts with their ports. `ports`: one for each host, or one for those that name none."""
    names = hosts.split(",")
    numbers = ports.split(",") if "," in ports else [ports] * len(names)
    servers = list(filter(None, map(_SERVER.fullmatch, names)))
    if not len(names) == len(numbers) == len(servers):
        raise UsageError("list several servers as in postgresql://user@first:5432,second:5432/database")
    return [(server["host"], server["port"] or port or "5432") for server, port in zip(servers, numbers, strict=True)]


def _find_postgresql_tls_files(url: _Url) -> None:
    """Fill in the TLS mode and files from libpq's variables, and then from its folder ~/.postgresql."""
    if not url.get_parameter("sslmode", "ssl") and os.environ.get("PGSSLMODE"):
        url.query.append(("sslmode", os.environ["PGSSLMODE"]))
    if not (url.get_parameter("sslrootcert") or url.files["ca"]) and os.environ.get("PGSSLROOTCERT") == "system":
        url.query.append(("sslrootcert", "system"))

    mode = url.get_parameter("sslmode")
    if mode == "disable":
        url.files = {}
        return

    defaults = {"cert": ("PGSSLCERT", "postgresql.crt"), "key": ("PGSSLKEY", "postgresql.key")}
    if mode.startswith(("require", "verify")) and not url.get_parameter("sslrootcert"):
        defaults["ca"] = "PGSSLROOTCERT", "root.crt"
    for name, (variable, file) in defaults.items():
        default = os.path.expanduser(f"~/.postgresql/{file}")  # noqa: PTH111 -- Path raises without a home
        is_used = os.path.isfile(default) and (name != "key" or url.files["cert"])  # noqa: PTH113 -- never raises
        url.files[name] = url.files[name] or os.environ.get(variable) or (default if is_used else "")


def _complete_mysql(url: _Url, *, is_tunneled: bool) -> None:
    """Apply the defaults of the mysql client. The password in ~/.my.cnf is not tried for another user."""
    get = os.environ.get
    groups = _read_ini_file("~/.my.cnf")
    saved = {
        name: _parse_mysql_value(value or "")
        for group in ("client", "client-server", "client-mariadb", "mysql")
        for name, value in groups.get(group, {}).items()
    }

    url.user = url.pop_parameter("user") or url.user or saved.get("user") or _read_user_name()
    if not url.host:
        url.host = saved.get("host") or get("MYSQL_HOST", "")
        url.port = url.port or saved.get("port") or get("MYSQL_TCP_PORT", "")
    if path := url.pop_parameter("socket", "unix_socket"):
        _use_socket(url, [path])
    elif not (url.host or is_tunneled):
        path = saved.get("socket") or get("MYSQL_UNIX_PORT", "")
        _use_socket(url, [path] if path else list(MYSQL_SOCKETS))
    url.host = url.host or "localhost"

    is_same_user = saved.get("user", url.user) == url.user
    url.password = url.password or get("MYSQL_PWD") or (saved.get("password") if is_same_user else None)


def _use_socket(url: _Url, paths: list[str]) -> None:
    """Choose the first socket that exists. If none does, the error of the connection names the first path."""
    url.host = "localhost"
    url.query.append(("socket", next(filter(os.path.exists, paths), paths[0])))


def _parse_mysql_value(text: str) -> str:
    """Remove the quotes and the comment from a value of an option file, and replace its escape sequences."""
    quoted = re.fullmatch(r"""(["'])((?:\\.|.)*?)\1\s*(#.*)?""", text)
    escapes = {"b": "\b", "t": "\t", "n": "\n", "r": "\r", "s": " ", "\\": "\\", '"': '"', "'": "'"}
    value = quoted[2] if quoted else text.partition("#")[0].strip()
    return re.sub(r"\\(.)", lambda match: escapes.get(match[1], match[0]), value)


def _read_pgpass(hosts: list[str], port: str, database: str, user: str) -> str | None:
    """Return the password of the first matching line."""
    wanted = hosts, [port], [database], [user]
    for *values, password in read_pgpass_entries():
        if all(value is None or value in names for value, names in zip(values, wanted, strict=True)):
            return password or None
    return None


def read_pgpass_entries() -> list[list[str | None]]:
    """Return host, port, database, user and password of each line; None for `*`. asyncpg's reader keeps the escapes."""
    lines = _read_optional_file(os.environ.get("PGPASSFILE") or "~/.pgpass", must_be_private=True).split("\n")
    entries = []
    for line in lines:
        match = None if line.startswith("#") else _PGPASS_LINE.match(line)
        if match:
            *fields, password = match.groups()
            patterns = [None if field == "*" else _unescape_pgpass(field) for field in fields]
            entries.append([*patterns, _unescape_pgpass(password)])
    return entries


def _unescape_pgpass(field: str) -> str:
    return re.sub(r"\\(.)", r"\1", field)


def _read_optional_file(path: str, *, must_be_private: bool = False) -> str:
    """Return "" if the file does not exist. Warn if it exists but cannot be used."""
    try:
        file = Path(path).expanduser()
        if must_be_private:
            status = file.stat()
            if stat.S_ISREG(status.st_mode) and get_permissions(status) & 0o077:
                print_warning(f"{file} is ignored because other users have access to it; run: chmod 600 {file}")
                return ""
        return file.read_text(errors="replace")
    except (FileNotFoundError, NotADirectoryError, RuntimeError):  # RuntimeError: the account has no home folder
        return ""
    except OSError as error:
        print_warning(f"{path} is ignored: {error.strerror}")
        return ""


def _read_ini_file(path: str) -> dict[str, dict[str, str]]:
    import configparser

    parser = configparser.RawConfigParser(
        allow_no_value=True, strict=False, delimiters="=", comment_prefixes=tuple("#;!")
    )
    try:
        parser.read_file(map(str.strip, _read_optional_file(path).split("\n")))
    except configparser.Error:  # its text may quote a password
        print_warning(f"{path} is ignored because it is not a valid INI file")
        return {}
    return {name: dict(parser[name]) for name in parser.sections()}


def _read_netrc(host: str, user: str) -> tuple[str, str | None]:
    """Return the user and the password for this host. The entry `default` is ignored: it would go to any server."""
    import netrc

    path = os.environ.get("NETRC") or os.path.expanduser("~/.netrc")  # noqa: PTH111 -- Path raises without a home
    try:
        login, _, password = netrc.netrc(path).hosts.get(host.lower(), ("", "", ""))
    except FileNotFoundError:
        return user, None
    except (OSError, ValueError, netrc.NetrcParseError):  # its text may quote a password
        print_warning(f"{path} is ignored because it cannot be read or parsed")
        return user, None

    is_same_user = not user or login in ("", user)
    if password and is_same_user:
        return user or login, password
    return user, None


def _complete_http(spec: ConnectionSpec, match: re.Match[str]) -> ConnectionSpec:
    """Turn the user and the password into a header for basic authentication, which all plugins for HTTP can send."""
    headers = spec.options.get("headers", {})
    if "auth" in spec.options or not isinstance(headers, dict) or "authorization" in map(str.lower, headers):
        return spec

    user = unquote(match["user"] or "")
    password = spec.password or unquote(match["password"] or "")
    server = _SERVER.fullmatch(match["server"])
    if server and not password:
        user, saved = _read_netrc(server["host"].strip("[]"), user)
        password = saved or ""
    if not (user or password):
        return spec

    headers = {**headers, "Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}
    return replace(
        spec,
        url=f"{match['scheme']}://{spec.url[match.start('server') :]}",
        password=None,
        options={**spec.options, "headers": headers},
    )


def _find_s3_options(given: dict[str, Any], *, needs_keys: bool) -> dict[str, Any]:
    """Read the variables and the files of the AWS CLI. A key is never put together from different places.

    Only fixed keys are returned. Without them, botocore finds the caller's identity when the bucket is opened.
    """
    get = os.environ.get
    name = get("AWS_PROFILE") or "default"
    config = _read_ini_file(get("AWS_CONFIG_FILE") or "~/.aws/config")
    credentials = _read_ini_file(get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials")
    profile = config.get(f"profile {name}", config.get(name, {})) | credentials.get(name, {})

    endpoint = get("AWS_ENDPOINT_URL_S3") or get("AWS_ENDPOINT_URL") or profile.get("endpoint_url")
    region = get("AWS_REGION") or get("AWS_DEFAULT_REGION") or profile.get("region")
    options = {"endpoint": endpoint, "region": region}

    keys = {
        "access_key": "aws_access_key_id",
        "secret_key": "aws_secret_access_key",
        "session_token": "aws_session_token",
    }
    if needs_keys and not given.keys() & keys.keys():
        if get("AWS_ACCESS_KEY_ID"):
            options |= {option: get(key.upper()) for option, key in keys.items()}
        elif get("AWS_PROFILE") and not profile:
            raise UsageError(f"the AWS profile {name!r} is not in ~/.aws/config or ~/.aws/credentials; check its name")
        elif not (get("AWS_WEB_IDENTITY_TOKEN_FILE") or profile.keys() & _AWS_ROLE_SETTINGS):
            options |= {option: profile.get(key) for option, key in keys.items()}
    return {option: value for option, value in options.items() if value} | given


def _complete_sftp(spec: ConnectionSpec, match: re.Match[str]) -> ConnectionSpec:
    from node.commands.logins.ssh import SSH_VARIABLE_WORDING, complete_sftp_login

    user = unquote(match["user"] or "") or _read_user_name()
    password = spec.password or unquote(match["password"] or "")
    given = ({"password": password} if password else {}) | spec.options.get("sftp", {})
    url = f"sftp://{quote(user, safe='')}@{spec.url[match.start('server') :]}"
    with use_wording(SSH_VARIABLE_WORDING):
        login = complete_sftp_login(url, given)
    return replace(spec, url=url, password=None, options=spec.options | {"sftp": login})


def _find_azure_options(url: str, given: dict[str, Any], *, has_secret: bool) -> dict[str, Any]:
    """Read the variables of the Azure CLI. The result has the parts of a connection string, not the string."""
    from collect_node.plugin import InvalidOption
    from plugins.files.stores.clouds import Azure

    get = os.environ.get
    secrets = {
        "connection_string": get("AZURE_STORAGE_CONNECTION_STRING"),
        "account_key": get("AZURE_STORAGE_KEY") or get("AZURE_STORAGE_ACCOUNT_KEY"),
        "sas_token": get("AZURE_STORAGE_SAS_TOKEN"),
    }
    if given.keys() & secrets.keys():
        return given

    # Only the first credential that is set is used.
    credential = {} if has_secret else dict([(name, value) for name, value in secrets.items() if value][:1])
    if "connection_string" not in credential:
        account = "" if "@" in url else get("AZURE_STORAGE_ACCOUNT") or get("AZURE_STORAGE_ACCOUNT_NAME")
        endpoint = get("AZURE_STORAGE_SERVICE_ENDPOINT") or get("AZURE_STORAGE_ENDPOINT")
        place = {name: value for name, value in (("account", account), ("endpoint", endpoint)) if value}
        return place | credential | given

    try:
        azure = Azure(connection_string=credential["connection_string"]).resolve_account(url)
    except InvalidOption as error:
        raise UsageError(f"AZURE_STORAGE_CONNECTION_STRING: {error.field} {error.message}") from None
    return {name: value for name, value in msgspec.structs.asdict(azure).items() if value} | given


def _read_tls_files(paths: dict[str, str], given: TlsFiles | None) -> TlsFiles | None:
    """Read the files that `given` lacks. A client certificate that is given keeps its own key. Raises UsageError."""
    labels = {"ca": "the CA certificate", "cert": "the client certificate", "key": "the client key"}
    tls = given or TlsFiles()
    present = {"ca": tls.ca, "cert": tls.cert, "key": tls.cert}
    wanted = {name: path for name, path in paths.items() if path and not present[name]}
    contents = {name: read_text_file(path, labels[name]) for name, path in wanted.items()}
    return replace(tls, **contents) if contents else given


def _read_user_name() -> str:
    import getpass  # a copy of files starts faster without it

    return getpass.getuser()
