"""`collect connectors`: installs, lists, describes and removes Singer and Airbyte connectors.

The commands ask the mesh. If no node runs, they work on the data directory that a node would have if it started here.
"""

import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar
from urllib.parse import urlsplit

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.client.contexts import DEFAULT_URL, resolve_urls
from collect_node.client.tokens import find_token, get_token_folder
from collect_node.schema.connectors import ConnectorDetails, ConnectorRelease, ConnectorStatus
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    RepeatedOption,
    call_mesh,
    combine_exit_codes,
)
from node.commands.terminal.failures import OK, CommandError, NoNodeError, UsageError, format_problem, sanitize_text
from node.commands.terminal.inputs import load_node_config
from node.commands.terminal.output import format_table, print_items, print_result

if TYPE_CHECKING:
    from node.execution.host.programs import Programs

T = TypeVar("T")
Name = Annotated[str, Parameter(help="Its name in task files, such as tap-mysql.")]
INSTALL_TIMEOUT = 3600.0
"""Seconds to wait for the first node that installs a connector."""


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Host:
    """The options that choose a data directory on this host in place of the mesh."""

    local: Annotated[Flag, Parameter(help="Work on this host only, and do not ask the mesh.")] = False
    config: Annotated[Path | None, Parameter(help="The node.toml of the node. Implies --local.")] = None
    data_dir: Annotated[Path | None, Parameter(help="The data directory of the node. Implies --local.")] = None

    def load_programs(self) -> "Programs":
        from node.execution.host.programs import list_programs

        return list_programs(load_node_config(self.config, self.data_dir))


ANY_HOST = Host()


def install_connector(
    name: Name,
    /,
    *,
    package: Annotated[
        RepeatedOption, Parameter(help="What pip installs. By default NAME. Repeat it for several.")
    ] = (),
    allow_components: Annotated[
        Flag, Parameter(help="On your own node: let the manifests of tasks bring Python code (components.py).")
    ] = False,
    python: Annotated[str | None, Parameter(help="The Python to use, if it needs another. Implies --local.")] = None,
    host: Host = ANY_HOST,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Install or upgrade a Singer tap, a Singer target, an Airbyte source or airbyte-cdk. No restart is needed.

    In a mesh, every node that lists the package in `exec.packages` of its node.toml installs the same versions, also
    if it joins later. With a single node of your own, or without a node, the command installs and allows it here.

    For example:

        collect connectors install target-jsonl
        collect connectors install tap-mysql --package pipelinewise-tap-mysql==1.5.6
    """
    if match := re.fullmatch(r"([\w-]+)[=<>~!\[].*", name):  # a requirement, such as tap-mysql==1.5.6
        package = (name, *package)
        name = match[1]
    _check_name(name)
    release = ConnectorRelease(packages=package or (name,))

    members = None if python else _ask_mesh(host, endpoint, _count_members)
    if members is None:
        _install_here(host.load_programs(), name, release, python, allow_components=allow_components)
        return OK

    own = _find_own_node(endpoint) if members == 1 else None
    _install_in_mesh(name, release, own, endpoint, allow_components=allow_components)

    statuses = call_mesh(endpoint, lambda client: _wait_for_nodes(client, name))
    print_items(statuses, msgspec.structs.asdict, "table")
    expected = [status for status in statuses if status.state != "not allowed"]
    return combine_exit_codes([status for status in expected if status.state != "ready"], len(expected))


def _install_in_mesh(
    name: str, release: ConnectorRelease, own: "Programs | None", endpoint: Endpoint, *, allow_components: bool
) -> None:
    """Ask the mesh to install a connector. If it cannot, install it here, provided that the only node is the user's.

    `own`: the programs of that node, if there is one. Raises CommandError.
    """
    if allow_components and own is None:
        raise UsageError("in a mesh, each node decides this: set allow_components = true in [exec] of its node.toml")
    print(f"installing {name}; this can take a few minutes", file=sys.stderr)

    if own is not None and (allow_components or not _is_shareable(release)):
        refusal = "only this host can install it"
    else:
        refusal = call_mesh(endpoint, lambda client: _request_install(client, name, release), timeout=INSTALL_TIMEOUT)
    if not refusal:
        return
    if own is None:
        raise CommandError(f"{refusal}\n  or run this command with --local on each host, as the user of the node")

    pinned = _install_here(own, name, release, None, allow_components=allow_components)
    if _is_shareable(pinned):
        call_mesh(endpoint, lambda client: client.install_connector(name, pinned.packages, pins=pinned.pins))
    else:  # the node would go back to the versions that are pinned
        call_mesh(endpoint, lambda client: _remove_from_mesh(client, name))


def list_connectors(*, output: Output = "table", host: Host = ANY_HOST, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the connectors and programs of each node, and why an installation has failed.

    For example:

        collect connectors list
    """
    statuses = _ask_mesh(host, endpoint, AsyncClient.list_connectors)
    if statuses is not None:
        print_items(statuses, msgspec.structs.asdict, output)
        return
    from node.execution.host.installer import format_versions

    programs = host.load_programs()
    rows = [
        {
            "name": name,
            "state": programs.describe_status(name, "").state,
            "packages": format_versions(programs.folder / name),
            "file": programs.find_executables().get(name),
        }
        for name in sorted({*programs.list_environments(), *programs.rules.commands})
    ]
    print_result(rows, rows, output)


def show_connector(
    name: Name,
    /,
    *,
    manifest: Annotated[Path | None, Parameter(help="For airbyte-cdk: the manifest to describe.")] = None,
    write: Annotated[Path | None, Parameter(help="Write a task file to start from.")] = None,
    task: Annotated[
        str | None, Parameter(help="List the connector's streams with the config of this task file.")
    ] = None,
    output: Output = "table",
    host: Host = ANY_HOST,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show the options and the streams of a connector, and write a task file to start from.

    For example:

        collect connectors show tap-mysql --write shop.toml
    """
    from node.commands.cli.connections import connector_tasks

    _check_name(name)
    details = _ask_mesh(host, endpoint, lambda client: client.get_connector(name))
    is_local = details is None
    if details is None:
        if (installed := host.load_programs().find_installation(name)) is None:
            raise UsageError(f"{name} is not installed on this host; run `collect connectors install {name}`")
        details = installed.details

    if manifest is not None:
        details = connector_tasks.describe_manifest(manifest)
    elif details.runs_manifests and task is None:
        raise UsageError(f"{name} runs manifests, and each has its own options; name one with --manifest FILE")
    if task is not None:
        config = load_node_config(host.config, host.data_dir) if is_local else None
        details = msgspec.structs.replace(details, streams=connector_tasks.discover_streams(task, config, endpoint))

    rows = list(connector_tasks.list_option_rows(details.options))
    if output == "table":
        _print_details(name, details, rows)
    else:
        print_result(details, rows, output)
    if write is not None:
        connector_tasks.write_task_file(write, name, details, manifest)
        print(f"\nwrote {write}; fill in its config, then run `collect submit {write}`", file=sys.stderr)


def remove_connector(name: Name, /, *, host: Host = ANY_HOST, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Remove a connector from all nodes. Its tasks wait until it is installed again.

    For example:

        collect connectors remove target-jsonl
    """
    _check_name(name)
    removed = _ask_mesh(host, endpoint, lambda client: _remove_from_mesh(client, name))
    programs = host.load_programs() if removed is None else _find_own_node(endpoint)
    if programs is not None and (programs.folder / name).is_symlink():
        _change_environment(programs.folder / name, None)
    elif not removed:
        raise UsageError(f"{name} is not installed; `collect connectors list` shows the installed connectors")
    print(f"removed {name}")


def _print_details(name: str, details: ConnectorDetails, rows: list[dict[str, Any]]) -> None:
    print(f'{name}: a {details.role} for plugin = "{details.plugin}"\n')
    print(format_table(rows) if rows else "It does not publish its options; see its documentation.")
    if details.streams:
        print("\nstreams:", *map(sanitize_text, details.streams), sep="\n  ")
    elif details.role == "source":
        print("\nIt lists its streams only with a valid config; give a task file with --task FILE.")


def _check_name(name: str) -> None:
    from node.config.values import PROGRAM

    if not PROGRAM.fullmatch(name):
        raise UsageError(
            f"{name!r} is not a valid name: use letters, digits, _ and -, and name the package in --package"
        )


def _ask_mesh(host: Host, endpoint: Endpoint, action: Callable[[AsyncClient], Awaitable[T]]) -> T | None:
    """Run `action` with a client, or return None if the command is to work on this host.

    That is so if the user asks for it, or has named no node and none runs.
    """
    if host != ANY_HOST:
        return None
    try:
        return call_mesh(endpoint, action)
    except NoNodeError:
        if list(resolve_urls(endpoint.url, endpoint.context)) == [DEFAULT_URL]:
            return None
        raise


async def _count_members(client: AsyncClient) -> int:
    return sum(node.state != "left" for node in (await client.get_cluster()).nodes)


def _find_own_node(endpoint: Endpoint) -> "Programs | None":
    """Return the programs of the node at the endpoint, if it runs on this host as this user."""
    url = resolve_urls(endpoint.url, endpoint.context)[0]
    if find_token(url) is None:
        return None
    token_file = (get_token_folder() / f"{urlsplit(url).port}.token").readlink()
    if (token_file.parent / "lock").exists():
        return Host(config=Path(os.devnull), data_dir=token_file.parent).load_programs()
    return ANY_HOST.load_programs() if load_node_config(None).http.token_file == token_file else None


def _is_shareable(release: ConnectorRelease) -> bool:
    from node.execution.host.programs import check_release

    try:
        check_release(release)
    except ValueError:
        return False
    return True


async def _request_install(client: AsyncClient, name: str, release: ConnectorRelease) -> str:
    """Return the refusal if no node allows the packages."""
    try:
        await client.install_connector(name, release.packages)
    except ProblemError as error:
        if not error.problem.type.endswith("not-allowed"):
            raise
        return format_problem(error.problem)
    return ""


async def _remove_from_mesh(client: AsyncClient, name: str) -> bool:
    try:
        await client.remove_connector(name)
    except ProblemError as error:
        if error.problem.status != 404:
            raise
        return False
    return True


async def _wait_for_nodes(client: AsyncClient, name: str) -> list[ConnectorStatus]:
    while True:
        statuses = [status for status in await client.list_connectors() if status.name == name]
        if all(status.state != "installing" for status in statuses):
            return statuses
        await asyncio.sleep(0.3)


def _install_here(
    programs: "Programs", name: str, release: ConnectorRelease, python: str | None, *, allow_components: bool
) -> ConnectorRelease:
    _change_environment(programs.folder / name, release, python, allow_components=allow_components)
    installed = programs.find_installation(name)
    assert installed is not None
    print(f"installed and allowed {installed.versions or name} in {programs.folder / name}")
    return installed.release


def _change_environment(
    link: Path, release: ConnectorRelease | None, python: str | None = None, *, allow_components: bool = False
) -> None:
    """Install a release on this host, or with None remove the connector."""
    from node.execution.host.installer import Installer, InstallError

    async def change_link() -> None:
        installer = Installer(link, from_mesh=False, python=python)
        async with installer.lock_environments():
            built = await installer.build_environment(release, allow_components=allow_components) if release else None
            await installer.activate_environment(built)

    try:
        asyncio.run(change_link())
    except InstallError as error:
        raise CommandError(f"{link.name} was not {'installed' if release else 'removed'}: {error}") from None
