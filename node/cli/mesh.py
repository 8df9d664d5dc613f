"""The commands that show the mesh: cluster, top."""

import json
import os
import sys
from typing import Annotated, Any
from urllib.parse import urlsplit

from cyclopts import Parameter

from collect_node.schema.cluster import NODE_ROLES, Cluster, Node
from node.cli.contexts import Target, current, every, target
from node.cli.failures import OK, clean
from node.cli.output import colourful, emit, facts, table
from node.cli.session import DEFAULT, Endpoint, Flag, Many, Output, call


def cluster(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Show the nodes of the mesh and its current load.

    For example:

        collect cluster
    """
    answer = call(endpoint, lambda client: client.get_cluster())
    rows = [node_row(node) for node in answer.nodes]
    if output == "table":
        print(_summary(answer))
        if len({node.name for node in answer.nodes}) == len(answer.nodes):
            rows = [{**row, "id": None} for row in rows]
        print(table(rows, colour=colourful()))
    else:
        emit(answer, rows, output)
    for warning in answer.warnings:
        print(f"warning: {clean(warning)}", file=sys.stderr)
    return OK


def top(
    *,
    also: Many = (),
    all_: Annotated[Flag, Parameter(name="--all")] = False,
    readonly: Flag = False,
    once: Flag = False,
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Watch the mesh live: nodes, tasks, shards and events. Press ? to see the keys.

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
    aims: dict[str, Target] = {}
    if addressed or endpoint.context or not all_:
        aim = target(endpoint.url, endpoint.token_file, endpoint.context)
        name = endpoint.context or (None if addressed else current()) or urlsplit(aim.urls[0]).netloc
        aims[name] = aim
    for name in [*(every() if all_ else []), *also]:
        aims.setdefault(name, target((), None, name))
    meshes = [{"name": name, "urls": aim.urls, "token": aim.token} for name, aim in aims.items()]
    environ = {**os.environ, "COLLECT_MESHES": json.dumps(meshes)}
    flags = [flag for flag, wanted in (("--readonly", readonly), ("--once", once)) if wanted]
    sys.stdout.flush()
    os.execve(sys.executable, [sys.executable, "-P", "-m", "tui", *flags], environ)  # noqa: S606  (the live view replaces this process, so the command line need not import it)


def node_row(node: Node) -> dict[str, Any]:
    load = node.load
    return {
        "id": node.id,
        "name": node.name,
        "state": node.state,
        "region": node.region,
        "zone": node.zone or None,
        "slots": node.slots,
        "cpu": f"{load['cpu']:.0%}" if "cpu" in load else None,
        "rss_mb": round(load["rss"] / 2**20) if "rss" in load else None,
        "running": int(load["running"]) if "running" in load else None,
        "queued": int(load["queued"]) if "queued" in load else None,
        "http": node.addresses.get("http"),
        "note": note(node),
        "roles": ",".join(node.roles) if 0 < len(node.roles) < len(NODE_ROLES) else None,
    }


def note(node: Node) -> str | None:
    """What needs attention on this node, or None."""
    if node.draining:
        done, left = node.drain is not None and node.drain.done, node.drain.copies if node.drain else None
        return "drained" if done else "draining" + ("" if left is None else f", {left:,} copies left")
    if not node.ready:
        return f"not ready: {node.reason}" if node.reason else "not ready"
    return node.reason or ("paused" if node.paused else None)


def _summary(answer: Cluster) -> str:
    tasks = "  ".join(f"{count:,} {state}" for state, count in answer.tasks.items() if count) or "none"
    rates = f"{answer.tasks_per_s:,.1f} tasks/s, {answer.records_per_s:,.1f} records/s"
    return facts(
        {
            "health": answer.health and f"{answer.health.state}: {answer.health.summary}",
            "mesh": answer.id,
            "answered by": next((node.name for node in answer.nodes if node.id == answer.node), answer.node),
            "tasks": tasks,
            "backlog": answer.backlog,
            "now": rates,
        }
    )
