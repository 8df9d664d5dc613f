"""The commands for what a task remembers between its runs: `collect state`."""

import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec

from collect_node import AsyncClient
from collect_node.client.tokens import get_token_folder
from collect_node.schema.tasks import Coverage, Task
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Ref, Tenant, Yes, call_mesh, send_confirmed
from node.commands.cli.tasks.sites import require_local_runs
from node.commands.terminal.failures import CommandError, UsageError
from node.commands.terminal.inputs import ask_confirmation, parse_value
from node.commands.terminal.output import print_result


def show_state(ref: Ref, /, *, tenant: Tenant = None, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Print the state of a task as JSON: its cursor or those of its tables, and the ranges that it has collected.

    For example:

        collect state get orders > orders.json
    """
    task = call_mesh(endpoint, lambda client: client.get_task(ref, tenant=tenant))
    require_local_runs(task)
    if task.targets:
        raise UsageError(f"each target has its own cursor; `collect show {ref} --targets -o json` prints them")
    print_result(call_mesh(endpoint, lambda client: client.get_coverage(ref, tenant=tenant)), [], "json")


def set_cursor(
    ref: Ref,
    cursor: str | None = None,
    /,
    *,
    stream: str | None = None,
    file: Path | None = None,
    tenant: Tenant = None,
    yes: Yes = False,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Move the cursor of an incremental task. Its next run continues from there.

    Published rows stay. If you move the cursor back, a sink without a key gets rows twice. For example:

        collect state set orders 2024-03-01T00:00:00Z
        collect state set shop 1200 --stream orders
        collect state set orders --file orders.json

    Args:
        cursor: A value of the incremental field, or the position of the source as JSON.
        stream: The table whose cursor to move, if the task has several.
        file: Take the cursors from this output of `collect state get`.
    """
    if (cursor is None) == (file is None):
        raise UsageError("give either a cursor or --file, such as: collect state set orders 2024-03-01")

    cursors = _read_cursors(file, stream) if file else {stream or "": parse_value(cursor or "")}
    before = call_mesh(endpoint, lambda client: client.get_coverage(ref, tenant=tenant))
    streams = None if "" in cursors else cursors  # "" stands for the only stream of a task
    old = {name: before.streams.get(name) for name in streams} if streams else before.cursor
    new = streams or cursors[""]

    if not yes:
        ask_confirmation(f"move the cursor of {ref} from {old!r} to {new!r}?")
    _change_state(endpoint, before, lambda client: client.set_cursor(before.task, cursors.get(""), streams=streams))
    print(f"{ref}: cursor: {old!r} -> {new!r}")


def reset_state(ref: Ref, /, *, tenant: Tenant = None, yes: Yes = False, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Make a task forget its cursor and its ranges. Its next run collects everything, and replaces the result.

    For example:

        collect state reset orders
    """
    before = call_mesh(endpoint, lambda client: client.get_coverage(ref, tenant=tenant))
    _change_state(endpoint, before, lambda client: send_confirmed(partial(client.reset_state, before.task), yes=yes))
    print(f"{ref}: the next run starts over; `collect run {ref}` starts it now")


def _change_state(endpoint: Endpoint, before: Coverage, change: Callable[[AsyncClient], Awaitable[Task]]) -> None:
    """Save a copy of the current state on this host, then send the change."""
    copy = get_token_folder() / f"{Path(before.task).name}-{time.time_ns()}.json"
    try:
        copy.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        copy.write_bytes(msgspec.json.encode(before))
    except OSError as error:
        raise CommandError(f"cannot keep a copy of the state: {error}; set XDG_STATE_HOME to another folder") from None
    call_mesh(endpoint, change)
    print(f"the previous state is saved in {copy}", file=sys.stderr)


def _read_cursors(file: Path, stream: str | None) -> dict[str, object]:
    """Return the saved cursors by the name of their stream, which is "" if the task has only one."""
    try:
        saved = msgspec.json.decode(file.read_text(encoding="utf-8-sig"), type=Coverage)
    except (OSError, UnicodeDecodeError, msgspec.DecodeError) as error:
        raise UsageError(f"{file} is not output of `collect state get`: {error}") from None
    if not stream:
        return saved.streams or {"": saved.cursor}
    if stream not in saved.streams:
        raise UsageError(f"{file} has no cursor of the table {stream!r}; check --stream, or leave it out")
    return {stream: saved.streams[stream]}
