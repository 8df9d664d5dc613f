"""The commands that take tasks and records out of a mesh: move, compare and export."""

import asyncio
import os
from pathlib import Path
from typing import Any

from collect_node import Client
from collect_node.schema.backup import ImportRequest
from collect_node.schema.tasks import TERMINAL, Task
from node.cli.failures import FAILED, OK, USAGE, Failure, clean
from node.cli.output import emit
from node.cli.session import DEFAULT, Endpoint, Flag, Output, Ref, Tenant, call

POLL, STOP_WITHIN = 0.2, 120.0
"""Seconds between checks of a paused task, and seconds that its shards have to stop."""


def move(ref: Ref, /, *, to: str, plan: Flag = False, tenant: Tenant = None, endpoint: Endpoint = DEFAULT) -> None:
    """Move a task to another mesh, with its runs, cursor, coverage and dead letters. Its records stay in its sink.

    If the command is interrupted, repeat it. For example:

        collect move orders --context lab --to production

    Args:
        to: The context of the other mesh.
        plan: Only check that the other mesh can take the task.
    """
    other = Endpoint(context=to)
    if _nodes(endpoint) & _nodes(other):
        raise Failure(f"--to {to}: the task is in this mesh already; name another context", USAGE)
    tasks = call(endpoint, lambda client: client.find_tasks(ref, tenant=tenant))
    for task in tasks:
        _copy(task, endpoint, other, plan=True)
    for task in tasks:
        print(f"{task.name or task.id}  {f'can move to {to}' if plan else _move(task, endpoint, other)}")


def _nodes(endpoint: Endpoint) -> set[str]:
    return {node.id for node in call(endpoint, Client.get_cluster).nodes}


def _move(task: Task, source: Endpoint, target: Endpoint) -> str:
    """The order of the steps ensures that the task never runs in both meshes, and always exists in one."""
    try:
        paused = call(source, lambda client: _stop(client, task))
        _copy(task, source, target, plan=False)
        call(source, lambda client: client.delete_task(task.id))
    except Failure as failure:
        raise Failure(f"{failure}\n  the task may be paused now; repeat the command", failure.code) from None
    moved = call(target, lambda client: client.control_task(task.id, "resume") if paused else client.get_task(task.id))
    return f"moved to {target.context}, {moved.state}"


async def _stop(client: Client, task: Task) -> bool:
    """Wait until no shard runs. Returns whether the task had to be paused for that."""
    active = (await client.get_task(task.id)).state not in (*TERMINAL, "paused")
    if active:
        await client.control_task(task.id, "pause")
    for _ in range(int(STOP_WITHIN / POLL)):
        now = await client.get_task(task.id)
        if now.state in (*TERMINAL, "paused") and "still committing" not in (now.reason or ""):
            return active
        await asyncio.sleep(POLL)
    raise Failure(f"the shards of the task did not stop within {STOP_WITHIN:g} s")


def _copy(task: Task, source: Endpoint, target: Endpoint, *, plan: bool) -> None:
    history = call(source, lambda client: client.get_task_history(task.id))
    (answer,) = call(target, lambda client: client.import_tasks(ImportRequest([history], plan=plan, check=True)))
    if answer.result in ("differs", "refused"):
        reason = answer.reason or "it has or had another task of this name; `collect compare` shows what differs"
        raise Failure(clean(f"{target.context} cannot take {task.name or task.id}: {reason}"))


def compare(
    name: str | None = None,
    /,
    *,
    to: str,
    tenant: str | None = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Show how the named tasks of two meshes differ in spec, state, cursor and coverage. Exit code 1: some differ.

    For example:

        collect compare --context lab --to production

    Args:
        name: Only this task, or a pattern such as "shop-*".
        to: The context of the other mesh.
        tenant: Only the tasks of this tenant.
    """
    from node.spec.problems import differences

    here, there = (
        call(one, lambda client: _described(client, name, tenant)) for one in (endpoint, Endpoint(context=to))
    )
    rows = []
    for key in sorted(here.keys() | there.keys()):
        found = (
            differences(here[key], there[key])
            if key in here and key in there
            else {"exists": [key in here, key in there]}
        )
        rows += [
            {"tenant": key[0], "task": key[1], "what": what.lstrip("/"), "here": mine, "there": theirs}
            for what, (mine, theirs) in found.items()
        ]
    if rows or output != "table":
        emit(rows, rows, output)
    else:
        print(f"no differences; tasks compared: {len(here):,}")
    return FAILED if rows else OK


async def _described(client: Client, name: str | None, tenant: str | None) -> dict[tuple[str, str], Any]:
    """(tenant, name) -> what is compared."""
    found = {}
    async for task in client.iter_tasks(name=name or "?*", tenant=tenant):
        if task.name is not None:
            coverage = await client.get_coverage(task.id)
            progress = {"state": task.state, "cursor": coverage.cursor, "covered": coverage.covered}
            found[task.tenant, task.name] = task.spec | progress
    return found


def export(
    ref: Ref,
    file: Path,
    /,
    *,
    force: Flag = False,
    tenant: Tenant = None,
    endpoint: Endpoint = DEFAULT,
) -> None:
    """Write the published rows of a task to one file, in the format of its sink.

    For example:

        collect export weather weather.jsonl

    Args:
        file: The file to write. It appears when it is complete.
        force: Replace the file if it exists.
    """
    if file.exists() and not force:
        raise Failure(f"{file} exists; add --force to replace it", USAGE)
    part = file.with_name(f".{file.name}.{os.getpid()}.part")
    try:
        call(endpoint, lambda client: client.export_records(ref, part, tenant=tenant))
        size = part.stat().st_size
        part.replace(file)
    except OSError as error:
        raise Failure(f"{file}: cannot be written: {error.strerror}") from None
    finally:
        part.unlink(missing_ok=True)
    print(f"{file}: {size:,} bytes")
