"""The commands that show the mesh and what is wrong with it: cluster, top and doctor."""

import json
import os
import socket
import sys
from typing import Annotated, Any
from urllib.parse import urlsplit

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient, Unreachable
from collect_node._plugin.hosts import is_loopback
from collect_node.client.contexts import ConnectionTarget, get_current_context, list_contexts, resolve_target
from collect_node.platform.processes import replace_process
from collect_node.plurals import abbreviate_names, format_count
from collect_node.region_status import choose_node_state, describe_takeover
from collect_node.schema.cluster import NODE_ROLES, Cluster, Concern, Diagnosis, MeshOverview, Node, Region
from node.base.calls import REGION_CONCERN_PREFIX
from node.commands.cli.cluster.conflicts import (
    dismiss_conflicts,
    print_conflicts,
    print_dismissed,
    print_newest_conflicts,
)
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    SLOW_NODE_REMEDY,
    Endpoint,
    Flag,
    Output,
    RepeatedOption,
    call_mesh,
    resolve_endpoint,
)
from node.commands.terminal.failures import FAILED, OK, UNREACHABLE, UsageError, sanitize_text
from node.commands.terminal.output import (
    OutputFormat,
    format_pairs,
    format_table,
    print_result,
    print_warnings,
    should_use_colour,
)
from node.spec.units import format_duration

CONNECT_TIMEOUT = 3.0


def show_cluster(
    *,
    conflicts: Flag = False,
    dismiss: RepeatedOption = (),
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show the regions and nodes of the mesh, its current load, and its newest conflicts.

    For example:

        collect cluster
        collect cluster --conflicts
        collect cluster --dismiss all

    Args:
        conflicts: List all changes that have lost against concurrent ones.
        dismiss: Remove the conflict with this id from the list, or `all`. Nothing else changes.
    """
    if conflicts and dismiss:
        raise UsageError("use --conflicts or --dismiss, but not both")
    if dismiss:
        print_dismissed(call_mesh(endpoint, lambda client: dismiss_conflicts(client, dismiss)), output)
    elif conflicts:
        listed = call_mesh(endpoint, AsyncClient.list_conflicts)
        print_conflicts(listed, output, total=len(listed))
    else:
        _print_cluster(output, endpoint)


def _print_cluster(output: OutputFormat, endpoint: Endpoint) -> None:
    answer = call_mesh(endpoint, AsyncClient.get_cluster)
    rows = [_build_node_row(node, answer) for node in answer.nodes]
    if output == "table":
        has_problems = answer.verdict is not None and any(check.problems for check in answer.verdict.checks)
        print(_format_cluster_summary(answer, call_mesh(endpoint, _list_affected_tasks) if has_problems else []))
        if len(answer.regions) > 1:
            regions = [_build_region_row(region) for region in answer.regions]
            print(f"\n{format_table(regions, colour=should_use_colour())}\n")

        has_unique_names = len({node.name for node in answer.nodes}) == len(answer.nodes)
        if has_unique_names:
            rows = [{**row, "id": None} for row in rows]
        print(format_table(rows, colour=should_use_colour()))
        for hint in answer.hints:
            print(sanitize_text(f"hint: {hint.what}; {hint.remedy}"))

        if answer.conflicts:
            print()
            print_newest_conflicts(answer)
    else:
        print_result(answer, rows, output)
    print_warnings(answer.warnings)


def watch_meshes(
    *,
    also: RepeatedOption = (),
    all_: Annotated[Flag, Parameter(name="--all")] = False,
    readonly: Flag = False,
    once: Flag = False,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Watch the mesh live: its health, rates, nodes, work and problems. Press ? to see the keys.

    For example:

        collect top
        collect top --all

    Args:
        also: Show the mesh of this context as well. Repeat it for several; the keys 1 to 9 switch between
            them.
        all_: Show the meshes of all contexts.
        readonly: Disable all keys that change something.
        once: Print one frame of each mesh and exit.
    """
    addressed = bool(endpoint.url or (os.environ.get("COLLECT_URL") and endpoint.context is None))
    connections: dict[str, ConnectionTarget] = {}
    if addressed or endpoint.context or not all_:
        connection = resolve_endpoint(endpoint)
        name = endpoint.context or (None if addressed else get_current_context()) or urlsplit(connection.urls[0]).netloc
        connections[name] = connection
    for name in [*(list_contexts() if all_ else []), *also]:
        connections.setdefault(name, resolve_target((), None, name))

    meshes = [
        {"name": name, "urls": connection.urls, "token": connection.token} for name, connection in connections.items()
    ]
    environ = {**os.environ, "COLLECT_MESHES": json.dumps(meshes)}
    flags = [flag for flag, wanted in (("--readonly", readonly), ("--once", once)) if wanted]
    sys.stdout.flush()
    # The live view replaces this process, so the command line need not import it.
    command = [sys.executable, "-P", "-m", "collect_node.launcher", "tui.__main__", *flags]
    replace_process(command, environ)


def _build_region_row(region: Region) -> dict[str, Any]:
    return {
        "region": region.name,
        "state": region.state,
        "nodes": f"{region.live_nodes} of {region.nodes} answer",
        "lag": None if region.lag_s is None else format_duration(round(region.lag_s, 1)),
        "note": describe_takeover(region),
    }


def _build_node_row(node: Node, cluster: Cluster) -> dict[str, Any]:
    state = choose_node_state(node, cluster)
    is_unreachable = state == "unreachable"
    load = node.load
    cpu = f"{load['cpu']:.0%}" if "cpu" in load else None
    rss_mb = round(load["rss"] / 2**20) if "rss" in load else None
    jobs = {name: int(load[name]) if name in load else None for name in ("running", "queued")}
    has_only_some_roles = 0 < len(node.roles) < len(NODE_ROLES)
    return {
        "id": node.id,
        "name": node.name,
        "state": state,
        "region": node.region,
        "zone": node.zone or None,
        "slots": None if is_unreachable else node.slots,
        "cpu": cpu,
        "rss_mb": rss_mb,
        **jobs,
        "http": node.addresses.get("http"),
        "note": None if is_unreachable else describe_node_problem(node),
        "roles": ",".join(node.roles) if has_only_some_roles else None,
    }


def describe_node_problem(node: Node) -> str | None:
    """Say what needs attention on this node, or return None."""
    if node.draining:
        if node.drain is None:
            return "draining"
        return "drained" if node.drain.done else f"draining, {format_count(node.drain.copies, 'copy', 'copies')} left"
    if not node.ready:
        return f"not ready: {node.reason}" if node.reason else "not ready"
    return node.reason or ("paused" if node.paused else None)


async def _list_affected_tasks(client: AsyncClient) -> list[str]:
    """Name examples of the tasks that the verdict counts."""
    problems = (await client.request("GET", "/v1/overview", MeshOverview)).problems
    return list(dict.fromkeys(example.name for problem in problems for example in problem.examples if example.task))


def _format_cluster_summary(cluster: Cluster, affected_tasks: list[str]) -> str:
    affected = f"{abbreviate_names(affected_tasks)}; `collect show TASK` has the details" if affected_tasks else None
    tasks = "  ".join(f"{count:,} {state}" for state, count in cluster.tasks.items() if count) or "none"
    rates = f"{cluster.tasks_per_s:,.1f} tasks/s, {cluster.records_per_s:,.1f} rows/s"
    answered_by = next((node.name for node in cluster.nodes if node.id == cluster.node), cluster.node)
    return format_pairs(
        {
            "health": cluster.health and f"{cluster.health.state}: {cluster.health.summary}",
            "data": cluster.verdict and f"{cluster.verdict.headline}. {cluster.verdict.detail}",
            "affected": affected,
            "mesh": cluster.id,
            "answered by": answered_by,
            "tasks": tasks,
            "backlog": cluster.backlog,
            "now": rates,
        }
    )


def diagnose_mesh(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> int:
    """Check ports, clocks, disks, versions and more on all nodes. Each finding comes with its remedy.

    The exit code is 1 if there is a problem, and 0 if there are only warnings. For example:

        collect doctor
    """
    diagnoses = call_mesh(endpoint, _fetch_diagnoses)
    if output == "table":
        for diagnosis in diagnoses:
            print(f"{diagnosis.state:<8} {diagnosis.check:<13} {sanitize_text(diagnosis.what)}")
            if diagnosis.remedy:
                print(f"{'':<22} remedy: {sanitize_text(diagnosis.remedy)}")
    else:
        print_result(diagnoses, msgspec.to_builtins(diagnoses), output)

    if diagnoses[0].check == "connection":
        return UNREACHABLE
    return FAILED if any(diagnosis.state == "problem" for diagnosis in diagnoses) else OK


async def _fetch_diagnoses(client: AsyncClient) -> list[Diagnosis]:
    from node.commands.cli.cluster.earlier_warnings import fetch_affected_tasks  # it imports the checks of tasks

    try:
        health = (await client.get_cluster()).health
    except Unreachable as error:
        return [_diagnose_connection(url, error) for url in error.urls]

    concerns = health.concerns if health else []
    diagnoses = [*await client.diagnose_nodes(), *await fetch_affected_tasks(client)]
    if not concerns:
        return [Diagnosis(check="mesh", state="good", what="all nodes work"), *diagnoses]
    if any(diagnosis.check == "regions" for diagnosis in diagnoses):  # they would be reported twice
        concerns = [concern for concern in concerns if not concern.id.startswith(REGION_CONCERN_PREFIX)]
    return [*map(_diagnose_concern, concerns), *diagnoses]


def _diagnose_concern(concern: Concern) -> Diagnosis:
    """Rate a concern. A failed run is only a warning: it does not mean that the mesh is set up wrongly."""
    is_problem = concern.failing and (concern.tenant is None or concern.code == "no-node")
    return Diagnosis(
        check="tasks" if concern.tenant else "mesh",
        state="problem" if is_problem else "warning",
        what=concern.what,
        remedy=concern.remedy,
    )


def _diagnose_connection(url: str, failure: Unreachable) -> Diagnosis:
    """Try to connect, and say what went wrong."""
    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
        port = parts.port or (443 if parts.scheme == "https" else 80)
        socket.create_connection((host, port), CONNECT_TIMEOUT).close()
        what = f"port {port} is open, but {failure}"
        remedy = "check that this is the port of http.bind, and whether it needs https:// and SSL_CERT_FILE"
        if failure.timed_out:
            remedy = SLOW_NODE_REMEDY
    except (ValueError, socket.gaierror):
        what = f"{url} names no known host and port"
        remedy = "correct --url, COLLECT_URL or the context"
    except ConnectionRefusedError:
        what = f"nothing listens on port {port} of {host}"
        remedy = "start a node with `collect-node`"
        if not is_loopback(host):
            remedy = "start the node, and set http.bind so that it answers other hosts"
    except OSError as error:
        what = f"{host} does not answer: {error}"
        remedy = f"check the host, and allow TCP to port {port}"
    return Diagnosis(check="connection", state="problem", what=what, remedy=remedy)
