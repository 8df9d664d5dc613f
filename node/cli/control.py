"""The commands that control tasks: run, pause, resume, retry, cancel, delete.

Tasks are named by id or name, or chosen by a filter. A filter shows a preview and asks before it changes
anything.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from cyclopts import Parameter

from collect_node import Client, ProblemError
from collect_node.schema.tasks import Task, is_selected
from node.cli.failures import FAILED, OK, USAGE, Failure, problem_text, refusal_code
from node.cli.output import Format, table
from node.cli.session import DEFAULT, Endpoint, Flag, Ids, Many, Output, call, confirm, exit_code, seconds_of
from node.cli.show import Ending, emit_tasks, task_line
from state.envelope import chunk_by_size

CONFLICT = 409
"""The status of a refusal that is due to the state of the task."""
PREVIEW = 10
"""Tasks listed in the preview."""

REPLAY = 400 << 10
"""Bytes of the dead letters in one request. A node accepts 512 KiB."""

Yes = Annotated[Flag, Parameter(name=["-y", "--yes"], help="Do not ask for confirmation.")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Selection:
    """The filter that chooses tasks if none is named."""

    state: Annotated[Many, Parameter(help="Tasks in this state. Repeat it for several states.")] = ()
    tenant: Annotated[
        str | None, Parameter(help="Tasks of this tenant. With names: the tenant that they belong to.")
    ] = None
    name: Annotated[str | None, Parameter(help="Tasks with this name. * stands for any text, as in 'feed-*'.")] = None
    last_run: Annotated[Ending | None, Parameter(help="Tasks whose last run ended like this.")] = None
    all: Annotated[Flag, Parameter(help="All tasks.")] = False
    yes: Yes = False

    @property
    def filtered(self) -> bool:
        return bool(self.state or self.tenant or self.name or self.last_run or self.all)


NOTHING = Selection()


@dataclass(frozen=True)
class Request:
    """An action on tasks, and how to send it and print the result."""

    action: str
    arguments: dict[str, Any]
    tenant: str | None
    output: Format
    endpoint: Endpoint


def pause(*ids: Ids, selection: Selection = NOTHING, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Pause tasks. When you resume them, they continue where they stopped.

    For example:

        collect pause weather
        collect pause --state running --tenant sales
    """
    return _act(ids, selection, Request("pause", {}, selection.tenant, output, endpoint))


def resume(*ids: Ids, selection: Selection = NOTHING, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Resume paused tasks.

    For example:

        collect resume weather
        collect resume --state paused --yes
    """
    return _act(ids, selection, Request("resume", {}, selection.tenant, output, endpoint))


def cancel(*ids: Ids, selection: Selection = NOTHING, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Cancel tasks for good.

    For example:

        collect cancel weather
        collect cancel --state pending --tenant sales
    """
    return _act(ids, selection, Request("cancel", {}, selection.tenant, output, endpoint))


def run(
    *ids: Ids,
    full_refresh: Flag = False,
    accept_sink: Flag = False,
    selection: Selection = NOTHING,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Start a run now. The schedule of a task stays as it is.

    For example:

        collect run weather
        collect run --name 'feed-*'

    Args:
        full_refresh: Forget the cursor and the collected ranges, collect everything again, and replace the records in
            the sinks. This also takes over a sink from an earlier task with the same name.
        accept_sink: Continue although a sink has lost earlier runs, or has runs that this mesh does not know. Lost
            records stay missing, and a sink without a key may get records twice.
    """
    if full_refresh and accept_sink:
        raise Failure("use --full-refresh or --accept-sink, but not both", USAGE)
    options = {"full_refresh": full_refresh, "accept_sink": accept_sink}
    given = {name: True for name, chosen in options.items() if chosen}
    return _act(ids, selection, Request("run", given, selection.tenant, output, endpoint))


def retry(
    *ids: Ids,
    strategy: Literal["fixed", "linear", "exponential"] | None = None,
    attempts: int | None = None,
    delay: str | None = None,
    max_delay: str | None = None,
    dead_letters: Flag = False,
    file: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    code: Many = (),
    letter: Annotated[Many, Parameter(name="--id")] = (),
    selection: Selection = NOTHING,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Run failed tasks again from where they stopped, or replay dead letters.

    A task with dead letters stays `partial` until all of them are delivered. For example:

        collect retry weather
        collect retry weather --dead-letters --file edited.jsonl

    Args:
        strategy: How the delay between attempts grows. This and the next three options change the retry policy
            of the task for good, so they apply to all later runs.
        attempts: Attempts in a row without progress before the task fails, including the first.
        delay: The first delay, such as 5s.
        max_delay: The longest delay, such as 10m.
        dead_letters: Replay dead letters: all of them, or those chosen by --file, --code or --id.
        file: Replay the dead letters in this file. `collect errors TASK --dead-letters` writes one; you may
            edit it.
        code: Replay the dead letters with this code. Repeat it for several codes.
        letter: Replay the dead letter with this id. Repeat it for several ids.
    """
    arguments = {
        "strategy": strategy,
        "attempts": attempts,
        "delay": None if delay is None else seconds_of("--delay", delay),
        "max_delay": None if max_delay is None else seconds_of("--max-delay", max_delay),
        **_letters(dead_letters, file, code, letter),
    }
    given = {name: value for name, value in arguments.items() if value is not None}
    ended = _act(ids, selection, Request("retry", given, selection.tenant, output, endpoint))
    if ended != FAILED and not given.keys().isdisjoint(("strategy", "attempts", "delay", "max_delay")):
        print("the retry policy has changed for all later runs too", file=sys.stderr)
    return ended


def delete(
    *ids: Ids,
    selection: Selection = NOTHING,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Delete tasks and their history. Published rows stay.

    A running task is cancelled first. For example:

        collect delete weather
        collect delete --name 'test-*' --state failed
    """
    if ids and not selection.yes:
        confirm(f"delete {', '.join(ids)}?")
    return _act(ids, selection, Request("delete", {}, selection.tenant, output, endpoint))


def _act(ids: tuple[str, ...], selection: Selection, request: Request) -> int:
    if ids:
        if selection.state or selection.name or selection.last_run or selection.all:
            raise Failure("name tasks, or choose them with a filter or --all, but not both", USAGE)
        return _each(ids, request)
    if not selection.filtered:
        raise Failure("name at least one task, or choose tasks with --state, --tenant, --name or --all", USAGE)
    return _matching(selection, request)


def _each(ids: tuple[str, ...], request: Request) -> int:
    """Send one request per id. A refusal is reported and does not stop the others."""

    async def work(client: Client) -> tuple[list[Task], list[str]]:
        done: list[Task] = []
        refused: list[str] = []
        for ref in ids:
            try:
                done += await _apply(client, ref, request)
            except ProblemError as error:
                if refusal_code(error.problem) == USAGE:
                    raise  # the arguments are the same for all tasks
                refused.append(f"{ref}: {problem_text(error.problem)}")
        return done, refused

    done, refused = call(request.endpoint, work)
    if done:
        emit_tasks(done, request.output)
    for text in refused:
        print(text, file=sys.stderr)
    return exit_code(refused, len(ids))


async def _apply(client: Client, ref: str, request: Request) -> list[Task]:
    """If a task has `sinks`, sinks in another state are left alone. So a retry affects only failed sinks."""
    done: dict[str, Task] = {}
    refused: ProblemError | None = None
    for task in await client.find_tasks(ref, tenant=request.tenant):
        for arguments in _portions(request.arguments):
            try:
                done[task.id] = await client.control_task(task.id, request.action, arguments)
            except ProblemError as error:
                refused = error
    if refused is not None and (not done or refused.problem.status != CONFLICT):
        raise refused
    return list(done.values())


def _portions(arguments: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The arguments of each request. Dead letters take as many requests as they need."""
    letters = arguments.get("letters")
    if letters is None:
        yield arguments
        return
    for some in chunk_by_size(letters, lambda letter: len(msgspec.json.encode(letter)), REPLAY):
        yield {**arguments, "letters": some}


def _matching(selection: Selection, request: Request) -> int:
    """Apply the action to all matching tasks, after a preview and a confirmation."""
    action, endpoint = request.action, request.endpoint
    filters: dict[str, Any] = {name: getattr(selection, name) for name in ("state", "tenant", "name", "last_run")}
    if not selection.yes:
        page = call(endpoint, lambda client: client.list_tasks(**filters, limit=1000))
        page.items = [task for task in page.items if is_selected(task, action, selection.state)]
        if not (page.items or page.next):
            print("no task matches")
            return OK
        print(table([task_line(task) for task in page.items[:PREVIEW]]))
        more = "more than " if page.next else ""
        confirm(f"{action} {more}{len(page.items):,} tasks?")
    count = call(endpoint, lambda client: client.control_tasks(action, request.arguments, **filters, all=selection.all))
    print(f"{action}: applied to {count:,} tasks")
    return OK


def _letters(
    every: bool,  # noqa: FBT001
    file: Path | None,
    codes: tuple[str, ...],
    ids: tuple[str, ...],
) -> dict[str, Any]:
    """The arguments of a retry that choose dead letters."""
    if sum(map(bool, (file, codes or ids))) > 1:
        raise Failure("use --file, or --code and --id, but not both", USAGE)
    if file is not None:
        return {"letters": _read_letters(file)}
    if codes or ids:
        return {"codes": list(codes) or None, "ids": list(ids) or None}
    return {"dead_letters": True} if every else {}


def _read_letters(file: Path) -> list[Any]:
    letters = []
    try:
        lines = (sys.stdin.read() if str(file) == "-" else file.read_text(encoding="utf-8")).split("\n")
    except (OSError, UnicodeDecodeError) as error:
        raise Failure(f"{file}: cannot be read: {error}", USAGE) from None
    for number, line in enumerate(lines, 1):
        try:
            letter = msgspec.json.decode(line, type=dict[str, Any]) if line.strip() else {}
        except msgspec.DecodeError as error:
            raise Failure(f"{file}:{number}: not a JSON object: {error}", USAGE) from None
        letters += [{"id": letter.get("id"), "record": letter.get("record")}] if letter else []
    if not letters:
        raise Failure(f"{file}: there are no dead letters in it", USAGE)
    return letters
