"""The commands that control tasks: run, pause, resume, retry, cancel, delete, prioritize.

Tasks are named by id or name, or chosen by a filter. A filter shows a preview and asks before it changes
anything.
"""

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from pathlib import Path
from time import monotonic
from typing import Annotated, Any, Literal

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError, WaitTimeout
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.tasks import Task, choose_states, explain_ended_schedule, is_selected
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    AtSite,
    Endpoint,
    Flag,
    Ids,
    Output,
    RepeatedOption,
    T,
    Yes,
    call_mesh,
    parse_duration_flag,
    report_refusals,
    send_confirmed,
)
from node.commands.cli.tasks.batch_hints import fetch_batch_hint, format_tenant_option
from node.commands.cli.tasks.batches import follow_batch, judge_batch
from node.commands.cli.tasks.change import print_task_warnings
from node.commands.cli.tasks.periods import follow_periods
from node.commands.cli.tasks.show import RunOutcome, print_tasks
from node.commands.cli.tasks.sites import refuse_waiting
from node.commands.cli.tasks.watch import follow_runs, get_task_label, parse_timeout
from node.commands.terminal.failures import (
    OK,
    USAGE,
    CommandError,
    UsageError,
    choose_refusal_code,
    format_problem,
    sanitize_text,
)
from node.commands.terminal.inputs import ask_confirmation
from node.commands.terminal.output import OutputFormat, print_warning
from node.commands.terminal.spec_files import read_input
from state.envelope import chunk_by_size

CONFLICT = 409
"""The status of a refusal that is due to the state of the task."""
MAX_PREVIEW_TASKS = 10
"""Tasks listed in the preview."""

MAX_REPLAY_BYTES = 400 << 10
"""Bytes of the dead letters in one request. A node accepts 512 KiB."""


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class TaskSelection:
    """The filter that chooses tasks if none is named."""

    state: Annotated[RepeatedOption, Parameter(help="Tasks in this state. Repeat it for several states.")] = ()
    tenant: Annotated[
        str | None, Parameter(help="Tasks of this tenant. With names: the tenant that they belong to.")
    ] = None
    name: Annotated[str | None, Parameter(help="Tasks with this name. * stands for any text, as in 'feed-*'.")] = None
    last_run: Annotated[RunOutcome | None, Parameter(help="Tasks whose last run ended like this.")] = None
    batch: Annotated[str | None, Parameter(help="Tasks of this batch.")] = None
    error: Annotated[str | None, Parameter(help="Tasks whose last error contains this text.")] = None
    all: Annotated[Flag, Parameter(help="All tasks.")] = False
    yes: Yes = False


NO_SELECTION = TaskSelection()


@dataclass(frozen=True)
class ControlRequest:
    """An action on tasks, and how to send it and print the result."""

    action: str
    arguments: dict[str, Any]
    selection: TaskSelection
    output: OutputFormat
    endpoint: Endpoint
    deadline: float | None = None
    """For --wait: the time of `monotonic` until which to wait."""
    site: str | None = None


def pause_tasks(
    *ids: Ids,
    site: AtSite = None,
    selection: TaskSelection = NO_SELECTION,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Pause tasks. When you resume them, they continue where they stopped.

    A task with `sites` is paused at all sites, or with --site at one. A site that is offline pauses when it is next
    connected.

    For example:

        collect task pause weather
        collect task pause --state running --tenant sales
    """
    return _control_tasks(ids, ControlRequest("pause", {}, selection, output, endpoint, site=site))


def resume_tasks(
    *ids: Ids,
    site: AtSite = None,
    selection: TaskSelection = NO_SELECTION,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Resume paused tasks.

    For example:

        collect task resume weather
        collect task resume --state paused --yes
    """
    return _control_tasks(ids, ControlRequest("resume", {}, selection, output, endpoint, site=site))


def cancel_tasks(
    *ids: Ids,
    run: str | None = None,
    selection: TaskSelection = NO_SELECTION,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Cancel tasks, which ends their schedules, or with --run only one run.

    For example:

        collect task cancel weather --run current
        collect task cancel --state pending --tenant sales

    Args:
        run: The id of the run to cancel, or `current`. The schedule continues.
    """
    if run is None:
        return _control_tasks(ids, ControlRequest("cancel", {}, selection, output, endpoint))
    if not (ids and run):
        raise UsageError("--run needs the id of a run or `current`, and the names of the tasks instead of a filter")

    arguments = {} if run == "current" else {"run": run}
    return _control_tasks(ids, ControlRequest("cancel-run", arguments, selection, output, endpoint))


def run_tasks(
    *ids: Ids,
    due: str | None = None,
    full_refresh: Flag = False,
    reload: Flag = False,
    stream: RepeatedOption = (),
    target: RepeatedOption = (),
    accept_sink: Flag = False,
    accept_new: Flag = False,
    site: AtSite = None,
    wait: Flag = False,
    timeout: str | None = None,
    selection: TaskSelection = NO_SELECTION,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Start a run now. The schedule of a task stays as it is.

    For example:

        collect run weather --wait --timeout 1h
        collect run --name 'feed-*'
        collect run orders --due 2026-12-01..2026-12-31

    Args:
        due: For a task that uses `{due}`: run this past day or time. FIRST..LAST runs each time of the schedule in that
            period, and follows these runs as --wait does.
        full_refresh: Forget the cursor and the collected ranges, collect everything again, and replace the rows in
            the sinks. This also takes over a sink from an earlier task with the same name. You are asked first if
            that would drop rows which the source may no longer have.
        reload: Read all rows again, and update them by key. Rows that the source no longer has stay in the sinks.
        stream: With --full-refresh: refresh only this table. Wildcards are allowed. The other tables
            run as usual.
        target: For a task with `[targets]`: run only the target with this id. --reload and --full-refresh then touch
            only its rows. Repeat it for several targets.
        accept_sink: Continue although a sink has lost earlier runs, or has runs that this mesh does not know. Lost
            rows stay missing, and a sink without a key may get rows twice.
        accept_new: Copy the new tables and columns that the task has held back because it masks or drops a field.
            `collect show` lists them.
        wait: Follow the new run until it ends. It begins after a run that is in progress, or when a paused task is
            resumed. The exit code is 0 if it succeeded, 3 if it has dead letters or only some tables failed, and 1 if
            it failed, was cancelled, or the time is up. A task with `sites` has no run to wait for.
        timeout: With --wait: the longest wait, such as 90s or 2h. The run continues afterwards.
    """
    if full_refresh and accept_sink:
        raise UsageError("use --full-refresh or --accept-sink, but not both")
    if stream and not full_refresh:
        raise UsageError("--stream needs --full-refresh; to leave a table out, set skip = true in [streams.NAME]")

    options = {
        "full_refresh": full_refresh,
        "accept_sink": accept_sink,
        "accept_new": accept_new,
        "reload": reload,
        "streams": list(stream),
        "targets": list(target),
    }
    given: dict[str, Any] = {name: chosen for name, chosen in options.items() if chosen}
    if due is not None:
        if not due.strip():  # an unset variable of a script must not start a run for today
            raise UsageError("--due needs a date such as 2027-01-02, or a period such as 2026-12-01..2026-12-31")
        given["due"] = due
        wait = wait or (".." in due and bool(ids))
    deadline = monotonic() + parse_timeout(timeout, wait=wait)
    request = ControlRequest("run", given, selection, output, endpoint, deadline if wait else None, site)
    return _control_tasks(ids, request)


def retry_tasks(
    *ids: Ids,
    strategy: Literal["fixed", "linear", "exponential"] | None = None,
    attempts: int | None = None,
    delay: str | None = None,
    max_delay: str | None = None,
    dead_letters: Flag = False,
    file: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    code: RepeatedOption = (),
    letter: Annotated[RepeatedOption, Parameter(name="--id")] = (),
    site: AtSite = None,
    wait: Flag = False,
    timeout: str | None = None,
    selection: TaskSelection = NO_SELECTION,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Run failed tasks again from where they stopped, or replay dead letters.

    A task that is `partial` only because of rejected rows needs --dead-letters. For example:

        collect task retry weather --wait
        collect task retry weather --dead-letters --file edited.jsonl

    Args:
        strategy: How the delay between attempts grows. This and the next three options change the retry policy
            of the task for good, so they apply to all later runs.
        attempts: Attempts in a row without progress before the task fails, including the first.
        delay: The first delay, such as 5s.
        max_delay: The longest delay, such as 10m.
        dead_letters: Replay dead letters: all of them, or those chosen by --file, --code or --id.
        file: Replay the dead letters in this file. `collect task errors TASK --dead-letters` writes one; you may
            edit it.
        code: Replay the dead letters with this code. Repeat it for several codes.
        letter: Replay the dead letter with this id. Repeat it for several ids.
        wait: Follow the retry until it ends. The exit code is that of `collect run --wait`. With --batch, follow
            the whole batch, as `collect task batch --wait` does.
        timeout: With --wait: the longest wait, such as 90s or 2h. The run continues afterwards.
    """
    arguments: dict[str, Any] = {"strategy": strategy, "attempts": attempts}
    if delay is not None:
        arguments["delay"] = parse_duration_flag("--delay", delay)
    if max_delay is not None:
        arguments["max_delay"] = parse_duration_flag("--max-delay", max_delay)
    arguments |= {"codes": list(code) or None, "ids": list(letter) or None}

    if file and (code or letter):
        raise UsageError("use --file, or --code and --id, but not both")
    if file:
        arguments["letters"] = _read_letters(file)
    elif dead_letters and not (code or letter):
        arguments["dead_letters"] = True

    given = {name: value for name, value in arguments.items() if value is not None}
    deadline = monotonic() + parse_timeout(timeout, wait=wait)
    request = ControlRequest("retry", given, selection, output, endpoint, deadline if wait else None, site)
    return _control_tasks(ids, request)


def delete_tasks(
    *ids: Ids, selection: TaskSelection = NO_SELECTION, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> int:
    """Delete tasks and their history. Published rows stay.

    A running task is cancelled first. For example:

        collect task delete weather
        collect task delete --name 'test-*' --state failed
    """
    if ids and not selection.yes:
        ask_confirmation(f"delete {', '.join(ids)}?")
    return _control_tasks(ids, ControlRequest("delete", {}, selection, output, endpoint))


def prioritize_tasks(
    priority: int,
    /,
    *,
    selection: TaskSelection = NO_SELECTION,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Set the priority of many tasks. For one task, use `collect task set`.

    For example:

        collect task prioritize 9 --batch prices

    Args:
        priority: From 0 to 9. Higher ones run first.
    """
    return _control_tasks((), ControlRequest("prioritize", {"priority": priority}, selection, output, endpoint))


def _control_tasks(ids: tuple[str, ...], request: ControlRequest) -> int:
    """Check how the tasks were chosen, and apply the request to those that are named or match the filter."""
    selection = request.selection
    # An unset variable of a script must not select the tasks of all batches.
    if "" in (selection.batch, selection.error):
        raise UsageError("--batch and --error need a value that is not empty")
    filtered = any(
        (selection.state, selection.name, selection.last_run, selection.batch, selection.error, selection.all)
    )
    if ids and filtered:
        raise UsageError("name tasks, or choose them with a filter or --all, but not both")
    if not (ids or filtered or selection.tenant):
        by_name = "" if request.action == "prioritize" else "name at least one task, or "
        raise UsageError(f"{by_name}choose tasks with --batch, --state, --tenant, --name or --all")
    if request.site is not None and not (ids and request.site):
        raise UsageError("--site needs the name of a site, and the names of the tasks instead of a filter")

    if ids:
        return _control_by_ids(ids, request)
    if request.deadline is not None:
        return _retry_batch_and_wait(request, request.deadline)
    return _control_by_filter(request)


def _retry_batch_and_wait(request: ControlRequest, deadline: float) -> int:
    """Retry the matching tasks, and follow their batch. Raises UsageError for any other filter or action."""
    batch = request.selection.batch
    tenant = request.selection.tenant
    refusal = "--wait needs the names of the tasks, not a filter"
    if batch is None:
        raise UsageError(refusal)
    if request.action != "retry":
        command = f"collect task batch {batch} --wait{format_tenant_option(tenant)}"
        raise UsageError(f"{refusal}; leave it out, and then use `{command}`")

    # A filter without a tenant matches the batches of all tenants, but a wait does not. Fail before anything changes.
    call_mesh(request.endpoint, methodcaller("get_batch", batch, tenant=tenant))
    _control_by_filter(request)
    return judge_batch(follow_batch(request.endpoint, batch, tenant, request.output, timeout=deadline - monotonic()))


def _control_by_ids(ids: tuple[str, ...], request: ControlRequest) -> int:
    """Send one request per id. A refusal is reported and does not stop the others."""
    done, refused = call_mesh(request.endpoint, lambda client: _apply_to_each_task(client, ids, request))

    if request.action == "delete" and request.output == "table":
        for task in done:
            print(f"{get_task_label(task)} deleted")
    elif request.action == "cancel-run" and request.output == "table":
        for task in done:
            schedule = "; the schedule continues" if task.next_run_at else ""
            print(f"{get_task_label(task)}: cancelling the run{schedule}")
    elif done and request.deadline is None:  # with --wait, `follow_runs` prints them
        _print_changed_tasks(done, request)
    if done:
        _note_changed_policy(request)
    for task in done:
        print_task_warnings(task)

    code = report_refusals(refused, len(ids))
    if request.deadline is None or not done:
        return code
    if any(task.started_runs for task in done):
        return follow_periods(request.endpoint, done, request.output, deadline=request.deadline) or code
    return follow_runs(request.endpoint, done, request.output, timeout=request.deadline - monotonic()) or code


async def _apply_to_each_task(
    client: AsyncClient, ids: tuple[str, ...], request: ControlRequest
) -> tuple[list[Task], list[str]]:
    """Return the tasks that have accepted the action, and the refusals of the others."""
    if request.deadline is not None:
        await _require_local_runs(client, ids, request)

    done = list[Task]()
    refused = list[str]()
    for ref in ids:
        try:
            done += await _apply_action(client, ref, request)
        except WaitTimeout as error:
            refused.append(sanitize_text(str(error)))
        except ProblemError as error:
            if choose_refusal_code(error.problem) == USAGE:
                raise  # the arguments are the same for all tasks
            hint = await _suggest_batch_option(client, ref, request) if error.code == "not-found" else ""
            refused.append(f"{ref}: {format_problem(error.problem)}{hint}")
    return done, refused


async def _suggest_batch_option(client: AsyncClient, ref: str, request: ControlRequest) -> str:
    if request.action == "cancel-run" or request.site:  # these cannot be combined with --batch
        return ""
    command = "run" if request.action == "run" else f"task {request.action}"
    return await fetch_batch_hint(client, [ref], command + " --batch {}", tenant=request.selection.tenant)


async def _require_local_runs(client: AsyncClient, ids: tuple[str, ...], request: ControlRequest) -> None:
    """Refuse --wait for a task with `sites`, before anything is started."""
    if request.site:
        raise refuse_waiting(ids[0])
    for ref in ids:
        with suppress(ProblemError):  # the action reports it
            if any("sites" in task.spec for task in await client.find_tasks(ref, tenant=request.selection.tenant)):
                raise refuse_waiting(ref)


def _print_changed_tasks(tasks: list[Task], request: ControlRequest) -> None:
    """Print the tasks. For a task with `sites`, say which sites get the command, and when."""
    at_sites = [task for task in tasks if "sites" in task.spec and request.output == "table"]
    if others := [task for task in tasks if task not in at_sites]:
        print_tasks(others, request.output)

    for task in at_sites:
        listed = call_mesh(request.endpoint, methodcaller("list_sites", task=task.id))
        sites = [site for site in listed if request.site in (None, site.name)]
        line = f"{get_task_label(task)}: {request.action} requested at "
        line += request.site or format_count(len(sites), "site")
        if absent := [site.name for site in sites if site.state != "online"]:
            line += f"; it reaches {abbreviate_names(absent)} when next connected"
        print(line)


async def _apply_action(client: AsyncClient, ref: str, request: ControlRequest) -> list[Task]:
    """Apply the action. Of a task with `sinks`, skip those in another state, so a retry affects only failed sinks."""
    if request.action == "run" and request.deadline is not None:
        timeout = request.deadline - monotonic()
        start = partial(client.start_run, ref, **request.arguments, tenant=request.selection.tenant, timeout=timeout)
        return await _send_action(start, request)

    done: dict[str, Task] = {}
    refused: ProblemError | None = None
    for task in await client.find_tasks(ref, tenant=request.selection.tenant):
        for arguments in _split_arguments(request.arguments):
            try:
                send = partial(client.control_task, task.id, request.action, arguments, site=request.site)
                done[task.id] = await _send_action(send, request)
            except ProblemError as error:
                refused = error

    if refused is not None and (not done or refused.problem.status != CONFLICT):
        raise refused
    return list(done.values())


async def _send_action(send: Callable[..., Awaitable[T]], request: ControlRequest) -> T:
    # Only a confirmed full refresh takes over the table of a deleted task, so it is not tried unconfirmed first.
    # The node names its losses in the warnings of the task instead.
    is_refresh = bool(request.arguments.get("full_refresh"))
    return await send_confirmed(send, yes=request.selection.yes, prints_losses=not is_refresh)


def _split_arguments(arguments: dict[str, Any]) -> list[dict[str, Any]]:
    """List the arguments of each request. Dead letters take as many requests as they need."""
    if "letters" not in arguments:
        return [arguments]
    chunks = chunk_by_size(arguments["letters"], lambda letter: len(msgspec.json.encode(letter)), MAX_REPLAY_BYTES)
    return [{**arguments, "letters": chunk} for chunk in chunks]


def _control_by_filter(request: ControlRequest) -> int:
    """Apply the action to all matching tasks, after a preview and a confirmation."""
    action = request.action
    selection = request.selection
    filters = {name: getattr(selection, name) for name in ("tenant", "name", "last_run", "batch", "error")}
    filters["state"] = choose_states(action, tuple(selection.state), selection.batch)
    if not selection.yes:
        page = call_mesh(request.endpoint, lambda client: client.list_tasks(**filters, limit=1000))
        page.items = [task for task in page.items if is_selected(task, action, selection.state)]
        if page.partial:
            print_warning(page.explain_missing())
        if not (page.items or page.next):
            if selection.batch is not None:  # the action is not sent, so the node cannot refuse a wrong name
                _require_batch(selection.batch, selection.tenant, request.endpoint)
            print("no task matches")
            return OK
        print_tasks(page.items[:MAX_PREVIEW_TASKS], "table")
        more = "more than " if page.next else ""
        ends_schedules = action == "cancel" and any(map(explain_ended_schedule, page.items))
        effect = " and end their schedules" if ends_schedules else ""
        if action == "retry" and not request.arguments and any(task.dead_letters for task in page.items):
            effect = ", except any with only rejected rows"
        ask_confirmation(f"{action} {more}{format_count(len(page.items), 'task')}{effect}?")

    async def apply_to_matches(client: AsyncClient) -> int:
        send = partial(
            client.control_tasks, action, request.arguments, **filters, all=selection.all, on_warning=print_warning
        )
        return await _send_action(send, request)

    count = call_mesh(request.endpoint, apply_to_matches)
    print(f"{action}: applied to {format_count(count, 'task')}")
    _note_changed_policy(request)
    return OK


def _require_batch(name: str, tenant: str | None, endpoint: Endpoint) -> None:
    """Raise CommandError if no task has the batch, so that a script notices a wrong name."""
    page = call_mesh(endpoint, lambda client: client.list_tasks(batch=name, tenant=tenant, limit=1))
    if not (page.items or page.next or page.partial):
        raise CommandError(
            f"there is no batch {name!r}, or it has no tasks left; `collect task batch` lists the batches"
        )


def _note_changed_policy(request: ControlRequest) -> None:
    if not request.arguments.keys().isdisjoint(("strategy", "attempts", "delay", "max_delay")):
        print("the retry policy has changed for all later runs too", file=sys.stderr)


def _read_letters(file: Path) -> list[Any]:
    letters = []
    for number, line in enumerate(read_input(str(file)).split("\n"), 1):
        try:
            letter = msgspec.json.decode(line, type=dict[str, Any]) if line.strip() else {}
        except msgspec.DecodeError as error:
            raise UsageError(f"{file}:{number}: not a JSON object: {error}") from None
        if letter:
            letters.append({"id": letter.get("id"), "record": letter.get("record")})
    if not letters:
        raise UsageError(f"{file}: there are no dead letters in it")
    return letters
