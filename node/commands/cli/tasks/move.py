"""The commands that take tasks and records out of a mesh: move, compare and export."""

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from collect_node import AsyncClient
from collect_node.plurals import format_count
from collect_node.schema.backup import ImportRequest
from collect_node.schema.tasks import TERMINAL, Task
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, Ref, Tenant, call_mesh
from node.commands.terminal.failures import FAILED, OK, CommandError, UsageError, sanitize_text
from node.commands.terminal.output import print_result

POLL_INTERVAL = 0.2
STOP_TIMEOUT = 120.0
"""Seconds between checks of a paused task, and seconds that its shards have to stop."""


def move_task(
    ref: Ref, /, *, to: str, plan: Flag = False, tenant: Tenant = None, endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """Move a task to another mesh, with its runs, cursor, coverage and dead letters. Its rows stay in its sink.

    If the command is interrupted, repeat it. For example:

        collect task move orders --context lab --to production

    Args:
        to: The context of the other mesh.
        plan: Only check that the other mesh can take the task.
    """
    other = Endpoint(context=to)
    if _fetch_node_ids(endpoint) & _fetch_node_ids(other):
        raise UsageError(f"--to {to}: the task is in this mesh already; name another context")

    tasks = call_mesh(endpoint, lambda client: client.find_tasks(ref, tenant=tenant))
    for task in tasks:
        _copy_history(task, endpoint, other, plan=True)
    for task in tasks:
        outcome = f"can move to {to}" if plan else _transfer_task(task, endpoint, other)
        print(f"{task.name or task.id}  {outcome}")


def _fetch_node_ids(endpoint: Endpoint) -> set[str]:
    return {node.id for node in call_mesh(endpoint, AsyncClient.get_cluster).nodes}


def _transfer_task(task: Task, source: Endpoint, destination: Endpoint) -> str:
    """Move the task in such an order that it never runs in both meshes, and always exists in one."""
    try:
        paused = call_mesh(source, lambda client: _pause_task_and_wait(client, task))
        _copy_history(task, source, destination, plan=False)
        current = call_mesh(source, lambda client: client.get_task(task.id))
        has_copy_of_all = current.spec.get("sites") is None  # dead letters have moved; the backlog of a site has not
        call_mesh(source, lambda client: client.delete_task(task.id, keep_slot=True, yes=has_copy_of_all))
    except CommandError as failure:
        raise CommandError(f"{failure}\n  the task may be paused now; repeat the command", failure.code) from None

    moved = call_mesh(
        destination, lambda client: client.control_task(task.id, "resume") if paused else client.get_task(task.id)
    )
    return f"moved to {destination.context}, {moved.state}"


async def _pause_task_and_wait(client: AsyncClient, task: Task) -> bool:
    """Wait until no shard runs. Returns whether the task had to be paused for that."""
    active = (await client.get_task(task.id)).state not in (*TERMINAL, "paused")
    if active:
        await client.control_task(task.id, "pause")
    for _ in range(int(STOP_TIMEOUT / POLL_INTERVAL)):
        current = await client.get_task(task.id)
        if current.state in (*TERMINAL, "paused") and current.reason_code != "stopping":
            return active
        await asyncio.sleep(POLL_INTERVAL)
    raise CommandError(f"the shards of the task did not stop within {STOP_TIMEOUT:g} s")


def _copy_history(task: Task, source: Endpoint, destination: Endpoint, *, plan: bool) -> None:
    history = call_mesh(source, lambda client: client.get_task_history(task.id))
    (answer,) = call_mesh(
        destination, lambda client: client.import_tasks(ImportRequest([history], plan=plan, check=True))
    )
    if answer.result in ("differs", "refused"):
        reason = (
            answer.reason or "it has or had another task of this name; `collect cluster compare` shows what differs"
        )
        raise CommandError(sanitize_text(f"{destination.context} cannot take {task.name or task.id}: {reason}"))


def compare_meshes(
    name: str | None = None,
    /,
    *,
    to: str,
    tenant: str | None = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Show how the named tasks of two meshes differ in spec, state, cursor and coverage. Exit code 1: some differ.

    For example:

        collect cluster compare --context lab --to production

    Args:
        name: Only this task, or a pattern such as "shop-*".
        to: The context of the other mesh.
        tenant: Only the tasks of this tenant.
    """
    from node.spec.problems import diff_specs

    here, there = (
        call_mesh(mesh, lambda client: _fetch_comparable_state(client, name, tenant))
        for mesh in (endpoint, Endpoint(context=to))
    )

    rows = []
    for key in sorted(here.keys() | there.keys()):
        changes: Mapping[str, Sequence[Any]]
        if key in here and key in there:
            changes = diff_specs(here[key], there[key])
        else:
            changes = {"exists": [key in here, key in there]}
        rows += [
            {"tenant": key[0], "task": key[1], "what": what.lstrip("/"), "here": ours, "there": theirs}
            for what, (ours, theirs) in changes.items()
        ]

    if rows or output != "table":
        print_result(rows, rows, output)
    else:
        print(f"no differences; tasks compared: {len(here):,}")
    return FAILED if rows else OK


async def _fetch_comparable_state(
    client: AsyncClient, name: str | None, tenant: str | None
) -> dict[tuple[str, str], Any]:
    """Map (tenant, name) to the spec, state, cursor and coverage of each named task."""
    states = {}
    async for task in client.iter_tasks(name=name or "?*", tenant=tenant):
        if task.name is not None:
            coverage = await client.get_coverage(task.id)
            progress = {"state": task.state, "cursor": coverage.cursor, "covered": coverage.covered}
            progress |= {"cursors": coverage.streams}
            states[task.tenant, task.name] = task.spec | progress
    return states


def export_records(
    ref: Ref,
    file: Path,
    /,
    *,
    stream: str | None = None,
    force: Flag = False,
    tenant: Tenant = None,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Write the published rows of a task to one file, in the format of its sink.

    For example:

        collect task export weather weather.jsonl

    Args:
        file: The file to write. It appears when it is complete.
        stream: The table to export, if the task has several.
        force: Replace the file if it exists.
    """
    if file.exists() and not force:
        raise UsageError(f"{file} exists; add --force to replace it")
    part = file.with_name(f".{file.name}.{os.getpid()}.part")
    try:
        call_mesh(endpoint, lambda client: client.export_records(ref, part, tenant=tenant, stream=stream))
        size = part.stat().st_size
        part.replace(file)
    except OSError as error:
        raise CommandError(f"{file}: cannot be written: {error.strerror}") from None
    finally:
        part.unlink(missing_ok=True)
    print(f"{file}: {format_count(size, 'byte')}")
