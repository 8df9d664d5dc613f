"""The connections that a command can use without a node: from the user's own file, and from local nodes."""

import contextlib
import json
import os
import re
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from collect_node.client.contexts import resolve_urls
from collect_node.client.tokens import get_token_folder, locate_token_file
from collect_node.platform.files import get_permissions
from collect_node.schema.connections import NAME_PATTERN, ConnectionInfo, ConnectionSpec
from node.commands.terminal.failures import CommandError, UsageError
from node.commands.terminal.inputs import load_node_config
from node.commands.terminal.output import print_warning

if TYPE_CHECKING:
    from node.spec.connections import Connection

MESH_TIMEOUT = 3.0
"""Seconds to wait for a node that may know a name."""


def locate_connections_file() -> Path:
    config = os.environ.get("XDG_CONFIG_HOME") or Path(os.environ.get("HOME") or Path.home(), ".config")
    return Path(config, "collect", "connections.toml")


def read_local_connections() -> dict[str, ConnectionSpec]:
    """Read the user's file. Raises UsageError if it is invalid, or if other users can read it."""
    path = locate_connections_file()
    try:
        if get_permissions(path.stat()) & 0o077:
            raise UsageError(f"other users have access to the passwords in {path}; run: chmod 600 {path}")
        return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8-sig")), dict[str, ConnectionSpec])
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ValueError) as error:
        raise UsageError(f"{path}: {error}") from None


def write_local_connections(connections: dict[str, ConnectionSpec]) -> None:
    """Replace the user's file. Only the user can read it. Raises CommandError."""
    from state.storage.durable import replace_file

    path = locate_connections_file()
    tables = [
        "\n".join([f"[{name}]", *(f"{key} = {_format_toml(value)}" for key, value in table.items()), ""])
        for name, table in sorted(msgspec.to_builtins(connections).items())
    ]
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        replace_file(path, "\n".join(tables).encode())
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror}") from None


def _format_toml(value: Any) -> str:
    if isinstance(value, dict):
        pairs = (f"{_format_toml(key)} = {_format_toml(item)}" for key, item in value.items() if item is not None)
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_toml, value))}]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def check_local_connection(name: str, spec: ConnectionSpec, tenant: str = "default") -> "Connection":
    """Add the caller's passwords and defaults, and check the result. It may reach its host. Raises UsageError."""
    from collect_node.plugin import InvalidOption
    from node.commands.logins.passwords import complete_connection
    from node.spec.connections import build_connection, describes_proxy
    from plugins.catalog.registry import Registry

    is_http = spec.url.lower().startswith("http")
    is_complete = describes_proxy(spec) or (is_http and spec.password)
    completed = spec if is_complete else complete_connection(spec)
    try:
        return build_connection(name, tenant, completed, Registry.from_entry_points(), granted=True)
    except InvalidOption as error:
        allowed = error.allowed if isinstance(error.allowed, str) else ", ".join(error.allowed or ())
        hints = [f"\n  {label}: {text}" for label, text in (("allowed", allowed), ("remedy", error.remedy)) if text]
        raise UsageError(f"connection {name}: {error.field} {error.message}{''.join(hints)}") from None


def find_connection(name: str, tenant: str = "default", *, asks_mesh: bool = True) -> "Connection | None":
    """Look for a connection in the user's file, then on the nodes of this host, then in the mesh.

    The mesh gives only the address, so the password comes from the usual places. Raises UsageError.
    """
    if (spec := read_local_connections().get(name)) is not None:
        return check_local_connection(name, spec, tenant)
    return _read_node_connection(name, tenant) or (_ask_mesh(name, tenant) if asks_mesh else None)


def _read_node_connection(name: str, tenant: str) -> "Connection | None":
    """Look in the data directory of a node that would start here, and in those of the user's running nodes.

    If they disagree, the node that other commands would ask decides. Raises UsageError if it is not among them.
    """
    from collect_node.plugin import Retryable
    from node.execution.host.secrets import Secrets
    from node.security.data_keys import load_secrets_cipher

    connections: dict[Path, Connection] = {}
    for folder in (None, *_list_node_folders()):
        with contextlib.suppress(CommandError, Retryable):
            config = load_node_config(None, folder)
            secrets = config.node.data_dir / "secrets"
            if os.access(secrets, os.R_OK):
                store = Secrets(secrets, cipher=load_secrets_cipher(config))
                connections[config.node.data_dir.resolve()] = store.read_connection(tenant, name)

    first = next(iter(connections.values()), None)
    if first is None or all(connection.spec == first.spec for connection in connections.values()):
        return first

    for url in resolve_urls((), None):
        token_file = locate_token_file(url)
        if token_file and token_file.parent in connections:
            return connections[token_file.parent]
    raise UsageError(
        f"the nodes in {', '.join(map(str, connections))} define the connection {name} differently; set COLLECT_URL "
        f"to the running node that you mean, or add it for yourself with `collect connections add {name} URL --local`"
    )


def _ask_mesh(name: str, tenant: str) -> "Connection | None":
    import asyncio

    from collect_node import AsyncClient, ProblemError, Unreachable
    from node.commands.terminal.startup import wait_for_local_node

    async def fetch_connection() -> ConnectionInfo:
        async with AsyncClient(timeout=MESH_TIMEOUT) as client:
            return await client.get_connection(name, tenant=tenant)

    wait_for_local_node(resolve_urls((), None))
    try:
        info = asyncio.run(fetch_connection())
    except (ProblemError, Unreachable, UnicodeEncodeError):
        return None

    remedy = f"add it for yourself with `collect connections add {name} URL --local`"
    if info.ssh or not info.plugin:
        raise UsageError(f"the mesh does not hand out the SSH or storage settings of the connection {name}; {remedy}")
    if info.proxy and "@" in info.url:
        raise UsageError(f"the mesh does not hand out the password of the proxy {name}; {remedy[:-1]} --proxy`")
    unknown = [option for option in info.options if not (option == "tls" and info.tls_mode)]
    if withheld := [*unknown, *(f"the TLS {file}" for file in info.tls)]:
        print_warning(f"the mesh does not hand out {', '.join(withheld)} of the connection {name}; if needed, {remedy}")
    # Never weaker than what the mesh uses.
    options = {"tls": info.tls_mode or "verify"} if "tls" in info.options else {}
    return check_local_connection(name, ConnectionSpec(url=info.url, options=options, proxy=info.proxy), tenant)


def _list_local_names(tenant: str) -> list[str]:
    """Name the connections in the user's file, and in the nodes on this host."""
    folders = [load_node_config(None).node.data_dir, *_list_node_folders()]
    stored = [file.name.rpartition("@") for folder in folders for file in folder.glob("secrets/*@*")]
    return [*read_local_connections(), *(name for name, _, owner in stored if owner == tenant)]


def _list_node_folders() -> list[Path]:
    return [link.resolve().parent for link in sorted(get_token_folder().glob("*.token"))]


def export_connections(task: dict[str, Any], tenant: str = "") -> dict[str, str]:
    """Find the connections that a task file names. Returns the environment that gives them to a node or to `Secrets`.

    Unknown names are left out, so that the check of the task reports them. `tenant`: the one in which the task will
    run, if that is not its own.
    """
    from node.execution.host.secrets import build_connection_variable
    from node.spec.target_templates import MARK, match_names
    from node.spec.targets import get_list_source

    sink = task.get("sink")
    sinks = task.get("sinks")
    tables = [task.get("source"), get_list_source(task), *(sink if isinstance(sink, list) else [sink])]
    if isinstance(sinks, dict):
        tables += sinks.values()
    named = [table.get("connection") for table in tables if isinstance(table, dict)]
    names = {name for name in named if isinstance(name, str)}
    # A table that leaves its plugin to its connection does not show yet whether `proxy` names a connection.
    proxies = [str(table.get("proxy", "")) for table in tables if isinstance(table, dict)]
    names.update(name for name in proxies if re.fullmatch(NAME_PATTERN, name))

    # A name with a field of the targets stands for each local connection that it matches.
    owner = str(task.get("tenant", "default"))
    for template in [name for name in names if MARK in name]:
        names = (names - {template}) | set(match_names(template, _list_local_names(owner)))

    variables = dict[str, str]()
    for name in sorted(names):
        if (connection := find_connection(name, owner)) is not None:
            info = replace(connection.info, tenant=tenant or owner)
            variables |= build_connection_variable(replace(connection, info=info))
    return variables
