"""The commands for named connections. They work on the mesh, or else on the user's own file."""

import getpass
import re
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import quote, unquote, urlsplit

from cyclopts import Parameter
from msgspec.structs import replace

from collect_node import AsyncClient, ProblemError
from collect_node.platform.loops import run_standard_loop
from collect_node.plugin import Permanent
from collect_node.plurals import abbreviate_names
from collect_node.schema.connections import (
    ConnectionAttempt,
    ConnectionChange,
    ConnectionInfo,
    ConnectionSpec,
    ConnectionTest,
    TlsFiles,
)
from node.commands.cli.access.secrets import Nodes, print_node_results, split_node_names
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    RepeatedOption,
    Yes,
    call_mesh,
    is_mesh_named,
    send_confirmed,
)
from node.commands.logins import local_connections as local
from node.commands.logins.passwords import name_password_sources, prompt_password
from node.commands.terminal.failures import FAILED, OK, CommandError, NoNodeError, UsageError, sanitize_text
from node.commands.terminal.inputs import load_node_config, parse_value
from node.commands.terminal.output import print_items, print_result, print_warning
from node.commands.terminal.text_files import read_text_file
from node.spec.problems import redact_value
from plugins.files.stores.schemes import get_store_option
from plugins.shared.network.policy import CALLER_POLICY

if TYPE_CHECKING:
    from node.core.protocol.jobs import Job
    from node.spec.connections import Connection

Name = Annotated[str, Parameter(name="name", help="The name of the connection, as tasks write it.")]
Owner = Annotated[str | None, Parameter(help="The tenant that owns the connection.")]
Local = Annotated[Flag, Parameter(name="--local", help="Use your own file of connections, not the mesh.")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Settings:
    """What a connection has besides its URL."""

    password_stdin: Annotated[
        Flag, Parameter(help="Read the password, the bearer token or the key of a bucket from standard input.")
    ] = False
    credentials: Annotated[
        str | None,
        Parameter(help="Use the AWS role or the command of [credentials.NAME] in node.toml, not a password."),
    ] = None
    proxy: Annotated[Flag, Parameter(help="The URL is that of a proxy.")] = False
    header: Annotated[RepeatedOption, Parameter(help='A header for an HTTP API, as "Name: value".')] = ()
    option: Annotated[
        RepeatedOption, Parameter(help="A further option, such as tls=verify, auth.type=oauth2 or s3.region=eu-west-1.")
    ] = ()
    ssh: Annotated[str | None, Parameter(help="Connect through this SSH server: user@host or user@host:port.")] = None
    ssh_key: Annotated[Path | None, Parameter(help="File with the private key for the SSH or SFTP server.")] = None
    ssh_host_key: Annotated[
        str | None, Parameter(help="The SSH server's public key, its file or its fingerprint. Default: known_hosts.")
    ] = None
    tls_ca: Annotated[Path | None, Parameter(help="PEM file with the certificate authority to trust.")] = None
    tls_cert: Annotated[Path | None, Parameter(help="PEM file with a client certificate.")] = None
    tls_key: Annotated[Path | None, Parameter(help="PEM file with the private key of that certificate.")] = None


DEFAULT_SETTINGS = Settings()


def add_connection(
    name: Name,
    address: Annotated[str, Parameter(help="The URL. Without it, your local connection is sent to the mesh.")] = "",
    *,
    settings: Settings = DEFAULT_SETTINGS,
    nodes: Nodes = (),
    allow_sql: Annotated[Flag, Parameter(help="Let tasks run SQL steps on this connection.")] = False,
    same_database: Annotated[Flag, Parameter(help="The database has only moved, so tasks keep their cursors.")] = False,
    yes: Yes = False,
    tenant: Owner = None,
    is_local: Local = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Save an address with its credentials under a name, or replace the connection of that name.

    The password comes from the URL, from standard input, from the usual places such as ~/.pgpass, or from a prompt.
    If no node answers, the connection is saved in your own file, for `collect copy` and `collect try`.

    For example:

        collect connections add shop postgresql://reader@db.internal/shop
        collect connections add crm https://api.example.org/v2 --password-stdin < token.txt
    """
    if not address and (is_local or settings != DEFAULT_SETTINGS):
        raise UsageError("the URL is missing; without it, a local connection is sent to the mesh as it is")

    given = _build_spec(address, settings) if address else _get_local_connection(name)
    given = replace(given, credentials=settings.credentials or given.credentials)
    given = replace(given, nodes=split_node_names(nodes) or given.nodes, allow_sql=allow_sql or given.allow_sql)
    spec = local.check_local_connection(name, given).spec

    uses_file = bool(address) and _should_use_file(endpoint, is_local=is_local, needs_mesh=bool(nodes or tenant))
    spec = _complete_password(given, spec, uses_file=uses_file)
    if uses_file:
        spec = _require_local_tls(name, spec)
        local.write_local_connections({**local.read_local_connections(), name: spec})
        return _print_local_change(local.check_local_connection(name, spec).info, "saved", output)
    change = call_mesh(
        endpoint,
        lambda client: send_confirmed(
            partial(client.add_connection, name, spec, tenant=tenant, same_database=same_database), yes=yes
        ),
    )
    return _print_change(change, "stored", output)


def _require_local_tls(name: str, spec: ConnectionSpec) -> ConnectionSpec:
    """Add the strongest `tls` that works from this host, as a node does for a connection of the mesh."""
    from node.spec.connection_tls import NO_LOGIN_NOTE, choose_common_tls, choose_kept_tls, may_require_tls, require_tls

    connection = local.check_local_connection(name, spec)
    if not may_require_tls(connection.info):
        return spec
    if (before := _describe_replaced_connection(name)) and (tls := choose_kept_tls(connection.info, before)):
        spec, note = require_tls(spec, tls, is_kept=True)
        print(note, file=sys.stderr)
        return spec
    from node.execution.jobs.probe import build_tls_probe_job

    try:
        result = run_standard_loop(_run_probe(build_tls_probe_job(connection.info), connection))
    except CommandError:
        print(NO_LOGIN_NOTE, file=sys.stderr)
        return spec
    if tls := choose_common_tls([result.tls]):
        spec, note = require_tls(spec, tls)
        print(note, file=sys.stderr)
    return spec


def _describe_replaced_connection(name: str) -> ConnectionInfo | None:
    """Describe the local connection of this name, if it is valid and has the option `tls`."""
    spec = local.read_local_connections().get(name)
    if spec is None or "tls" not in spec.options:
        return None
    try:
        return replace(local.check_local_connection(name, spec).info, tls_mode=spec.options["tls"])
    except UsageError:  # a broken entry must remain replaceable
        return None


def _complete_password(given: ConnectionSpec, spec: ConnectionSpec, *, uses_file: bool) -> ConnectionSpec:
    """Ask for a missing password. One from the usual places goes to the mesh, but is not copied into the own file."""
    if spec.tls and spec.tls.key and not (given.tls and given.tls.key):
        print("the connection stores the client key from the URL, PGSSLKEY or ~/.postgresql", file=sys.stderr)
    if _states_credentials(given):
        return spec

    store = get_store_option(spec.url)
    if uses_file and store in ("s3", "azure", "gcs") and "sig=" not in given.url:  # sig: an Azure SAS token
        return _drop_found_keys(given, spec, store)
    if store == "s3" and not spec.options["s3"].get("access_key"):
        print(
            "the connection has no keys, so the bucket must be public; for a role, add --credentials", file=sys.stderr
        )

    sources = name_password_sources(spec.url)
    if spec.password:
        print(f"the password is taken from {sources}", file=sys.stderr)
        return replace(spec, password=None) if uses_file else spec
    takes_password = bool(sources) or spec.proxy
    if not takes_password or "@" not in spec.url:
        return spec
    if not sys.stdin.isatty():
        print_warning("the connection has no password; if it needs one, pass it with --password-stdin")
    return prompt_password(spec) or spec


def _states_credentials(given: ConnectionSpec) -> bool:
    """Check whether the user has given a password, in the URL or apart from it, or --credentials."""
    return bool(given.password or given.credentials or re.search(r"://[^/@]*:[^/]*@|[?&]password=", given.url))


def _drop_found_keys(given: ConnectionSpec, spec: ConnectionSpec, store: str) -> ConnectionSpec:
    """Keep of a file store's options only its address and what the user has given, not keys from the usual places."""
    names = ("endpoint", "region", "account", *given.options.get(store, {}))
    if "connection_string" in names:
        return spec
    return replace(spec, options={store: {key: value for key, value in spec.options[store].items() if key in names}})


def _build_spec(url: str, settings: Settings) -> ConnectionSpec:
    from node.commands.logins.ssh import build_ssh_tunnel
    from plugins.shared.network.tls import create_client_context

    password = sys.stdin.read().rstrip("\r\n") if settings.password_stdin else None
    if password == "":
        raise UsageError("--password-stdin: standard input is empty")

    files = {"ca": settings.tls_ca, "cert": settings.tls_cert, "key": settings.tls_key}
    contents = {name: read_text_file(path, f"--tls-{name}") for name, path in files.items() if path}
    if "key" in contents and "cert" not in contents:
        raise UsageError("--tls-key needs --tls-cert")
    try:
        if contents:
            create_client_context(TlsFiles(**contents))
    except Permanent as error:
        raise UsageError(str(error)) from None

    if url.startswith("sftp://") and not (settings.ssh or settings.credentials):
        return _build_sftp_spec(url, password, settings)
    return ConnectionSpec(
        url=url,
        password=password,
        options=_parse_options(settings),
        tls=TlsFiles(**contents) if contents else None,
        ssh=build_ssh_tunnel(settings.ssh, settings.ssh_key, settings.ssh_host_key),
        proxy=settings.proxy,
    )


def _build_sftp_spec(url: str, password: str | None, settings: Settings) -> ConnectionSpec:
    from node.commands.logins.ssh import complete_sftp_login

    options = _parse_options(settings)
    parts = urlsplit(url)
    given = {"password": password or unquote(parts.password or ""), "host_key": settings.ssh_host_key}
    given = {name: value for name, value in given.items() if value} | options.get("sftp", {})
    user = parts.username or quote(getpass.getuser(), safe="")
    url = parts._replace(netloc=f"{user}@{parts.netloc.rpartition('@')[2]}").geturl()
    login = complete_sftp_login(url, given, settings.ssh_key, is_stored=True)
    return ConnectionSpec(url=url, options=options | {"sftp": login})


def _parse_options(settings: Settings) -> dict[str, Any]:
    """Parse `--option` and `--header`. Errors do not repeat a value, because it may be a credential."""
    options: dict[str, Any] = {}
    for text in settings.option:
        key, equals, value = text.partition("=")
        *path, last = key.split(".")
        table: Any = options
        for step in path:
            table = table.setdefault(step, {}) if isinstance(table, dict) else None
        if not equals or not isinstance(table, dict):
            raise UsageError("--option must have the form NAME=VALUE or TABLE.NAME=VALUE, such as tls=verify")
        table[last] = parse_value(value) if value.startswith(("{", "[")) else value

    for text in settings.header:
        name, colon, value = text.partition(":")
        if not colon or not isinstance(options.setdefault("headers", {}), dict):
            raise UsageError('--header must have the form "Name: value"')
        options["headers"][name.strip()] = value.strip()
    return options


def list_connections(
    *, tenant: Owner = None, is_local: Local = False, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """List the connections. Credentials are never shown.

    For example:

        collect connections list
    """
    if _should_use_file(endpoint, is_local=is_local, needs_mesh=bool(tenant)):
        specs = local.read_local_connections().items()
        connections = [local.check_local_connection(name, spec).info for name, spec in specs]
        print_items(connections, lambda info: {"name": info.name, "url": info.url, "ssh": info.ssh}, output)
        return
    connections = call_mesh(endpoint, lambda client: client.list_connections(tenant=tenant))
    print_items(connections, _build_row, output)
    if own := sorted(local.read_local_connections().keys() - {info.name for info in connections}):
        print(
            f"only in your own file: {', '.join(own)}; `collect connections add NAME` sends one to the mesh",
            file=sys.stderr,
        )


def _build_row(info: ConnectionInfo) -> dict[str, Any]:
    return {
        "name": info.name,
        "tenant": info.tenant,
        "url": f"{info.url} (proxy)" if info.proxy else info.url,
        "ssh": info.ssh,
        "sql steps": "allowed" if info.allow_sql else "no",
        "nodes": " ".join(info.nodes) + (f" (limited to {' '.join(info.limited_to)})" if info.limited_to else ""),
    }


def try_connection(
    name: Name,
    *,
    tenant: Owner = None,
    is_local: Local = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Connect and sign in from every node that could run a task. If one fails, print the cause and exit with 1.

    For example:

        collect connections test shop
    """
    result = _probe_connection(name, tenant, endpoint, is_local=is_local, streams=False)
    attempts = result.attempts or [ConnectionAttempt(result.node)]  # a local test has none
    failed = [attempt for attempt in attempts if attempt.error]

    if output == "table":
        nodes = ", ".join(attempt.node for attempt in attempts if not attempt.error)
        place = f" from {nodes}" if nodes else ""
        note = f"; {result.note}" if result.note else ""
        print(f"{name} works{place}{note}")
        for attempt in failed:
            print(sanitize_text(f"{name} fails from {attempt.node}: {attempt.error}"))
    else:
        rows = [{"node": attempt.node, "note": result.note, "error": attempt.error} for attempt in attempts]
        print_result(result, rows, output)
    return FAILED if failed else OK


def list_streams(
    name: Name,
    *,
    schema: Annotated[str | None, Parameter(help="The SQL schema. By default that of the user.")] = None,
    tenant: Owner = None,
    is_local: Local = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """List the tables, collections or files of a connection, with their estimated rows and their keys.

    For example:

        collect connections streams shop
    """
    result = _probe_connection(name, tenant, endpoint, is_local=is_local, streams=True, schema=schema)
    print_items(
        result.streams,
        lambda stream: {"stream": stream.name, "rows": stream.records, "key": ", ".join(stream.key)},
        output,
    )
    if result.note:
        print_warning(result.note)
    if not schema and len(result.schemas) > bool(result.streams):  # they include the default schema if it has tables
        print_warning(
            f"only the default schema is listed; choose one with --schema: {abbreviate_names(result.schemas)}"
        )


def _probe_connection(
    name: str, tenant: str | None, endpoint: Endpoint, *, is_local: bool, streams: bool, schema: str | None = None
) -> ConnectionTest:
    if _should_use_file(endpoint, is_local=is_local, needs_mesh=bool(tenant)):
        return run_standard_loop(_probe_locally(name, streams=streams, schema=schema or ""))

    async def ask_mesh(client: AsyncClient) -> ConnectionTest:
        try:
            return await client.test_connection(name, tenant=tenant, streams=streams, schema=schema)
        except ProblemError as error:
            if error.problem.status == 404 and name in local.read_local_connections():
                raise CommandError(
                    f"the connection {name} is only in your own file; "
                    f"add --local, or send it to the mesh with `collect connections add {name}`"
                ) from None
            if error.problem.status == 422:
                raise CommandError("\n".join(map(sanitize_text, error.problem.detail.splitlines()))) from None
            raise

    return call_mesh(endpoint, ask_mesh, timeout=60)


async def _probe_locally(name: str, *, streams: bool, schema: str) -> ConnectionTest:
    from node.execution.jobs.probe import build_probe_job

    connection = local.check_local_connection(name, _get_local_connection(name))
    return await _run_probe(build_probe_job(connection.info, streams=streams, schema=schema), connection)


async def _run_probe(job: "Job", connection: "Connection") -> ConnectionTest:
    from node.commands.local_job import open_job
    from node.core.protocol.jobs import JobStep
    from node.execution.host.secrets import build_connection_variable
    from node.execution.jobs.probe import probe_connection

    step = JobStep("connection", connection.info.name)
    config = load_node_config(None)
    async with open_job(job, config, build_connection_variable(connection), step, policy=CALLER_POLICY) as plugins:
        return await probe_connection(plugins)


def remove_connection(
    name: Name,
    *,
    force: Annotated[Flag, Parameter(help="Remove it even if tasks use it.")] = False,
    tenant: Owner = None,
    is_local: Local = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Remove a connection. If unfinished or scheduled tasks use it, name them and remove nothing.

    For example:

        collect connections remove shop
    """
    if _should_use_file(endpoint, is_local=is_local, needs_mesh=bool(tenant)):
        info = ConnectionInfo(name=name, url=redact_value(_get_local_connection(name).url), plugin="")
        local.write_local_connections(
            {key: saved for key, saved in local.read_local_connections().items() if key != name}
        )
        return _print_local_change(info, "removed", output)
    change = call_mesh(endpoint, lambda client: client.remove_connection(name, tenant=tenant, force=force))
    return _print_change(change, "removed", output)


def _should_use_file(endpoint: Endpoint, *, is_local: bool, needs_mesh: bool) -> bool:
    """Choose the user's own file if that was asked for, or if no mesh was named and no local node answers."""
    if is_local and needs_mesh:
        raise UsageError("--tenant and --nodes apply to a mesh, so they cannot be used with --local")
    if is_local or needs_mesh or is_mesh_named(endpoint):
        return is_local
    try:
        call_mesh(endpoint, AsyncClient.list_connections)
    except NoNodeError:
        print(f"no node answers, so this uses your own file {local.locate_connections_file()}", file=sys.stderr)
        return True
    except CommandError as error:
        raise CommandError(f"{error}\n  to use your own file of connections instead, add --local") from None
    return False


def _get_local_connection(name: str) -> ConnectionSpec:
    connections = local.read_local_connections()
    if name not in connections:
        known = f"it has {', '.join(connections)}" if connections else "add one with `collect connections add NAME URL`"
        raise CommandError(f"{local.locate_connections_file()} has no connection {redact_value(name)!r}; {known}")
    return connections[name]


def _print_local_change(info: ConnectionInfo, done: str, output: Output) -> int:
    change = ConnectionChange(connection=info, nodes=[], failed={})
    print_result(change, [{"name": info.name, "result": done, "file": str(local.locate_connections_file())}], output)
    return OK


def _print_change(change: ConnectionChange, done: str, output: Output) -> int:
    for note in change.notes:
        print(sanitize_text(note), file=sys.stderr)
    return print_node_results(change, done, output)
