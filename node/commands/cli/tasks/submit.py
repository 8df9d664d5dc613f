"""`collect submit`: submits task files or many tasks from one file, or shows what a submit would do."""

import asyncio
import codecs
import re
import sys
import uuid
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import nullcontext, redirect_stdout
from functools import partial
from itertools import chain
from pathlib import Path
from time import monotonic
from typing import Annotated, Any

import msgspec
from cyclopts import Parameter
from msgspec.structs import replace

from collect_node import AsyncClient, ProblemError, Unreachable
from collect_node.grouping import group_by
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.batches import derive_batch_name
from collect_node.schema.losses import describe_losses
from collect_node.schema.tasks import BulkSubmitResult, RejectedLine, SubmitPlan, Task
from node.base.error_summary import normalize_error
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    Yes,
    call_mesh,
    combine_exit_codes,
    fetch_token_tenant,
    report_refusals,
    send_confirmed,
)
from node.commands.cli.tasks.batches import follow_batch, judge_batch
from node.commands.cli.tasks.change import expand_sinks, print_task_warnings, refuse_page_tasks, send_each_spec
from node.commands.cli.tasks.code import BulkCode, pin_code, send_bundles
from node.commands.cli.tasks.show import print_tasks
from node.commands.cli.tasks.sites import fetch_site_summaries, refuse_waiting
from node.commands.cli.tasks.watch import follow_runs, get_task_label, parse_timeout
from node.commands.terminal.failures import (
    FAILED,
    OK,
    PARTLY,
    USAGE,
    CommandError,
    UsageError,
    build_refusal_error,
    choose_exit_code,
    sanitize_text,
)
from node.commands.terminal.inputs import ask_confirmation
from node.commands.terminal.output import format_changes, format_pairs, print_items, print_result, print_warning
from node.commands.terminal.spec_files import Specs, assign_tenant, read_spec_files
from node.commands.terminal.status_line import overwrite_status, print_event
from state.envelope import chunk_by_size

MAX_BULK_LINES = 1000
MAX_BULK_BYTES = 2 << 20
"""The most lines and bytes in one bulk request. With other values, a key that was used before means other tasks."""
BULK_PATIENCE = 600.0
"""Seconds for which one bulk request is repeated while the mesh is too slow to answer it."""
BULK_RETRY_DELAY = 1.0

OUTCOME_TEXTS = {
    "create": "would be a new task",
    "run": "exists, and would run again",
    "nothing": "exists, and collects new rows automatically: nothing would change",
    "refuse": "exists with other values: `collect submit` refuses the file, `collect task apply` changes the task",
}


def submit_tasks(
    *files: Annotated[str, Parameter(name="file", allow_leading_hyphen=True)],
    bulk: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    batch: str | None = None,
    idempotency_key: str | None = None,
    force: Flag = False,
    yes: Yes = False,
    durability: int | None = None,
    wait: Flag = False,
    timeout: str | None = None,
    plan: Flag = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Submit tasks: files in TOML, YAML or JSON, or many tasks from one file.

    The code of their Python functions is sent to nodes with --accept-code.
    For example:

        collect submit weather.toml --wait
        collect submit weather.toml --plan
        collect submit --bulk tasks.jsonl --batch import-7 --wait

    Args:
        files: Task files, or folders of them. Use - for standard input.
        bulk: A file with one JSON task per line. Use - for standard input.
        batch: With --bulk: the batch of the tasks. By default a name is generated.
        idempotency_key: With --bulk: sending the same file with the same key again creates no task twice.
        force: Collect everything again: a range that was already collected, or an incremental task from its start.
        durability: Disks that must hold the task before the node answers, 1 or 2. Without it, the node waits
            as its setting says, and accepts one disk after a second.
        wait: Follow the tasks until they end. For a new task with a schedule, wait for its first scheduled run. The
            exit code is that of `collect run --wait`.
        timeout: With --wait: the longest wait, such as 90s or 2h. The run continues afterwards.
        plan: Show what would happen, and change nothing.
    """
    _refuse_unknown_options(files)
    limit = parse_timeout(timeout, wait=wait)
    if durability not in (None, 1, 2):
        raise UsageError("--durability must be 1 or 2")
    if plan and (bulk is not None or wait):
        raise UsageError("--plan cannot be combined with --bulk or --wait")

    if bulk is not None:
        if files:
            raise UsageError("--bulk cannot be combined with task files")
        key = _choose_idempotency_key(idempotency_key)
        answer = _send_bulk_file(bulk, batch, durability, endpoint, key=key, force=force, yes=yes)
        code = _report_bulk_result(bulk, answer, output)
        return _combine_codes(code, _follow_bulk_tasks(answer, output, endpoint, timeout=limit) if wait else OK)
    if batch is not None:
        raise UsageError('--batch needs --bulk; in a task file, write batch = "NAME"')
    if idempotency_key is not None:
        raise UsageError("--idempotency-key needs --bulk")

    specs = read_spec_files(files, "submit")
    refuse_page_tasks(specs)
    if any(spec.get("after") for _, spec in specs):  # only the order of the files depends on their tenants
        specs = assign_tenant(specs, fetch_token_tenant(endpoint))
    unsent = pin_code(specs, files, endpoint)
    if plan:
        return _show_plans(specs, output, endpoint, force=force)
    if wait:
        _require_local_runs(specs)
    if force and not yes:
        _confirm_duplicates(specs, endpoint)
    send_bundles(unsent, endpoint)

    async def submit_spec(client: AsyncClient, spec: dict[str, Any]) -> list[Task]:
        return await send_confirmed(partial(client.submit, spec, durability=durability, force=force), yes=yes)

    submitted, refused = call_mesh(endpoint, lambda client: send_each_spec(specs, partial(submit_spec, client)))
    tasks = list(chain.from_iterable(submitted))
    _print_submitted_tasks(tasks, output, endpoint, wait=wait)

    code = report_refusals(refused, len(specs))
    ended = follow_runs(endpoint, tasks, output, timeout=limit) if wait and tasks else OK
    return _combine_codes(code, ended)


def _refuse_unknown_options(files: tuple[str, ...]) -> None:
    for name in files:
        if name.startswith("-") and name != "-":
            raise UsageError(f"unknown option: {name}; for a file with this name, write ./{name}")


def _combine_codes(submitted: int, ended: int) -> int:
    """Return the exit code of a submit and its wait. If some tasks were refused, that outranks how the others ended."""
    return submitted if ended == OK or submitted == PARTLY else ended


def _require_local_runs(specs: Specs) -> None:
    """Refuse --wait for a task with `sites`, before anything is submitted."""
    for _, spec in specs:
        if "sites" in spec:
            raise refuse_waiting(str(spec.get("name", "TASK")), "nothing was submitted: leave out --wait; ")


def _confirm_duplicates(specs: Specs, endpoint: Endpoint) -> None:
    """Ask before --force stores rows a second time."""
    if names := call_mesh(endpoint, lambda client: _find_duplicating_tasks(client, specs)):
        listed = sanitize_text(", ".join(names))
        ask_confirmation(
            f"{listed}: a sink has no key, so rows that were collected before will be there twice.", prompt=" Go on?"
        )


def _print_submitted_tasks(tasks: list[Task], output: Output, endpoint: Endpoint, *, wait: bool) -> None:
    """Print the tasks and their warnings. With --wait, a program gets the tasks only when their runs have ended."""
    if any("sites" in task.spec for task in tasks):
        call_mesh(endpoint, lambda client: fetch_site_summaries(client, tasks))
    if tasks and (output == "table" or not wait):
        print_tasks(tasks, output)

    for task in tasks:
        print_task_warnings(task)
        if wait and task.state == "scheduled" and not task.started_run:
            label = get_task_label(task)
            effect = "the result is that of its last run"
            if task.run is None:
                effect = "--wait waits until the task is due. Ctrl-C ends the wait and keeps the task"
            print_warning(f"{label}: no run was started, so {effect}; `collect run {label} --wait` starts one")


async def _find_duplicating_tasks(client: AsyncClient, specs: Specs) -> list[str]:
    """Return the existing tasks that would store the rows of their range a second time."""
    names = []
    for _, task in (task for label, spec in specs for task in expand_sinks(label, spec)):
        sinks = task.get("sink")
        keyed = [isinstance(sink, dict) and sink.get("key") for sink in (sinks if isinstance(sinks, list) else [sinks])]
        may_duplicate = task.get("mode") == "range" and not all(keyed) and isinstance(task.get("name"), str)
        if may_duplicate and await client.find_task_by_spec(task) is not None:
            names.append(task["name"])
    return names


def _choose_idempotency_key(given: str | None) -> str:
    if given is None:
        return uuid.uuid4().hex
    if not re.fullmatch(r"[A-Za-z0-9._:-]{1,100}", given):
        raise UsageError(f"--idempotency-key {given!a} is not valid; use 1 to 100 letters, digits and . _ : -")
    return given


def _send_bulk_file(
    path: Path, batch: str | None, durability: int | None, endpoint: Endpoint, *, key: str, force: bool, yes: bool
) -> BulkSubmitResult:
    """Submit the lines in several requests, all to one batch. The result numbers them as the file does.

    The key of each request derives from `key` and its first line, so a repeated command sends the same requests.
    """
    if force and not yes:
        ask_confirmation(
            f"{path}: existing tasks collect everything again, and a sink without a key gets duplicates.",
            prompt=" Go on?",
        )

    total = BulkSubmitResult(accepted=0, ids=[], rejected=[], durability=2)

    async def send_chunks(client: AsyncClient) -> None:
        name = batch
        code = BulkCode(path, client)
        for chunk in _read_line_chunks(path):
            lines = [await code.pin_line(line) for line in chunk.values()]
            _show_status(f"submitting {path}: {total.accepted:,} accepted, {len(total.rejected):,} refused")
            chunk_key = f"{key}+{min(chunk)}"
            body = b"\n".join([*lines, b""])
            answer = await _repeat_while_slow(
                partial(
                    client.submit_bulk, body, batch=name, durability=durability, force=force, yes=yes, key=chunk_key
                )
            )
            if name is None and answer.batches:
                name = derive_batch_name(chunk_key)
            _add_bulk_result(total, answer, list(chunk))

    try:
        call_mesh(endpoint, send_chunks)
    except (CommandError, KeyboardInterrupt) as error:
        is_invalid = isinstance(error, CommandError) and error.code == USAGE  # repeating the command would not help
        if not is_invalid:
            print_event(
                f"warning: {format_count(total.accepted, 'task')} known to be stored, and more may be; "
                f"to add only the others, repeat with --idempotency-key {key}"
            )
        raise
    finally:
        _show_status("")

    total.rejected.sort(key=lambda rejected: rejected.line)
    all_names = set(chain.from_iterable(total.batches.values()))
    total.batch = all_names.pop() if len(all_names) == 1 else None
    return total


def _show_status(text: str) -> None:
    if sys.stderr.isatty():
        overwrite_status(sanitize_text(text))


async def _repeat_while_slow(send: Callable[[], Awaitable[BulkSubmitResult]]) -> BulkSubmitResult:
    """Repeat a request that a node, or a replica behind it, has not answered in time. Its key makes that safe."""
    deadline = monotonic() + BULK_PATIENCE
    has_warned = False
    while True:
        try:
            return await send()
        except (Unreachable, ProblemError) as error:
            is_slow = error.timed_out if isinstance(error, Unreachable) else error.code in ("no-replica", "busy")
            if not is_slow or monotonic() >= deadline:
                raise
        if not has_warned:
            print_event(f"warning: the mesh is slow to answer; retrying for up to {BULK_PATIENCE / 60:g} minutes")
            has_warned = True
        await asyncio.sleep(BULK_RETRY_DELAY)


def _add_bulk_result(total: BulkSubmitResult, answer: BulkSubmitResult, numbers: list[int]) -> None:
    """Add the answer to one request to `total`. `numbers`: the number that each of its lines has in the file."""
    total.ids += [None] * (max(numbers) - len(total.ids))
    for number, task in zip(numbers, answer.ids, strict=True):
        total.ids[number - 1] = task
    total.rejected += [replace(rejected, line=numbers[rejected.line - 1]) for rejected in answer.rejected]

    total.accepted += answer.accepted
    total.warnings = sorted({*total.warnings, *answer.warnings})
    total.durability = min(total.durability, answer.durability)
    total.unbatched |= answer.unbatched
    for tenant, names in answer.batches.items():
        total.batches[tenant] = sorted({*total.batches.get(tenant, ()), *names})


def _report_bulk_result(path: Path, answer: BulkSubmitResult, output: Output) -> int:
    """Print the result, and the refused lines with their numbers. Returns the exit code."""
    if output == "table":
        print(
            f"{answer.accepted:,} accepted, {len(answer.rejected):,} refused, stored on "
            f"{format_count(answer.durability, 'disk')}"
        )
        if answer.batch:
            outside = f", without {format_count(len(answer.unbatched), 'task')}" if answer.unbatched else ""
            print(f"batch {answer.batch}{outside}")
    else:
        print_result(answer, [{"line": i, "id": ref} for i, ref in enumerate(answer.ids, 1)], output)

    for warning in answer.warnings:
        print_warning(warning)
    refused = [build_refusal_error(f"{path} line {line.line}", line.problem) for line in answer.rejected]
    if output != "table":
        return report_refusals(refused, answer.accepted + len(refused))

    for first, *others in group_by(answer.rejected, _identify_cause).values():
        print(build_refusal_error(f"{path} line {first.line}", first.problem), file=sys.stderr)
        if others:
            numbers = abbreviate_names([str(rejected.line) for rejected in (first, *others)], limit=5)
            print(f"  {len(others) + 1:,} lines have this error: {numbers}; -o json lists all", file=sys.stderr)
    return combine_exit_codes(refused, answer.accepted + len(refused))


def _identify_cause(rejected: RejectedLine) -> tuple[str, ...]:
    """Return a value that is equal for lines that were refused for the same reason, even if their values differ."""
    problem = rejected.problem
    if problem.losses:  # the user must see each loss before accepting it
        return (problem.detail,)
    errors = [f"{item.pointer} {normalize_error(item.message)}" for item in problem.errors]
    return (problem.type, *(errors or [normalize_error(problem.detail)]))


def _follow_bulk_tasks(answer: BulkSubmitResult, output: Output, endpoint: Endpoint, *, timeout: float) -> int:
    """Wait for the batches of a bulk submit, and then for each task that is in none. Returns the exit code."""
    deadline = monotonic() + timeout
    codes = []
    for tenant, names in answer.batches.items():
        for name in names:
            codes.append(judge_batch(follow_batch(endpoint, name, tenant, output, timeout=deadline - monotonic())))

    async def read_unbatched_tasks(client: AsyncClient) -> list[Task]:
        return [replace(await client.get_task(task), started_run=run) for task, run in answer.unbatched.items()]

    if answer.unbatched:
        tasks = call_mesh(endpoint, read_unbatched_tasks)
        with nullcontext() if output == "table" else redirect_stdout(sys.stderr):  # a program has got the ids
            codes.append(follow_runs(endpoint, tasks, "table", timeout=max(0.0, deadline - monotonic())))
    return choose_exit_code(failed=FAILED in codes, partly=PARTLY in codes)


def _read_line_chunks(path: Path) -> Iterator[dict[int, bytes]]:
    """Yield the lines of each request by their numbers in the file. The split depends only on the file's content."""
    min_size = MAX_BULK_BYTES // MAX_BULK_LINES
    try:
        with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file:
            texts = (raw.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n") for raw in file)
            lines = _defer_after_batch(enumerate(texts, 1))
            yield from map(dict, chunk_by_size(lines, lambda line: max(len(line[1]), min_size), MAX_BULK_BYTES))
    except OSError as error:
        raise UsageError(f"{path}: cannot be read: {error.strerror}") from None


class _BatchDependency(msgspec.Struct):
    """The only field of a task that decides when its line is sent. Decoding skips all others."""

    after_batch: Any = None


_decode_dependency = msgspec.json.Decoder(_BatchDependency).decode


def _has_after_batch(line: bytes) -> bool:
    try:
        return _decode_dependency(line).after_batch is not None
    except (msgspec.DecodeError, ValueError, RecursionError):  # the node explains what is wrong with the line
        return False


def _defer_after_batch(lines: Iterable[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Move the lines with `after_batch` to the end, because such a task waits only for tasks that were stored first."""
    deferred = []
    for number, line in lines:
        if _has_after_batch(line):
            deferred.append((number, line))
        else:
            yield number, line
    yield from deferred


def _show_plans(specs: Specs, output: Output, endpoint: Endpoint, *, force: bool) -> int:
    """Print what each submit would do, and return the exit code that it would have."""
    files, refused = call_mesh(endpoint, lambda client: send_each_spec(specs, partial(client.plan_task, force=force)))
    plans = [plan for file in files for plan in file]

    if output != "table":
        print_items(plans, _build_plan_row, output)
    for plan in plans:
        if output == "table":
            print(_describe_plan(plan))
        for warning in plan.warnings:
            print_warning(f"{plan.name or 'the task'}: {warning}")
    for refusal in refused:
        print(refusal, file=sys.stderr)

    conflicts = [file for file in files if any(plan.does == "refuse" for plan in file)]
    return combine_exit_codes([*refused, *conflicts], len(specs))


def _describe_plan(plan: SubmitPlan) -> str:
    lines = [f"{plan.name or 'the task'} {OUTCOME_TEXTS[plan.does]}", *format_changes(plan.changes)]
    if plan.losses:
        lines += map(sanitize_text, describe_losses(plan.losses).split("\n"))

    runs = None
    if plan.does in ("create", "run"):
        runs = plan.runs_at or "at once"
    about = {
        "runs": runs,
        "collects": _describe_run_extent(plan),
        "writes to": ", ".join(plan.sinks),
        "nodes": ", ".join(plan.nodes) or "none can run it now",
        "shards": _describe_shards(plan.shards),
        "limits": ", ".join(f"{key} = {value}" for key, value in plan.limits.items()) or None,
    }
    return "\n  ".join([*lines, *format_pairs(about).splitlines()])


def _describe_shards(shards: int | None) -> str:
    if shards is None:
        return "one for each step of the range"
    return "1" if shards == 1 else f"about {shards:,} for each table, or fewer if the source has little data"


def _describe_run_extent(plan: SubmitPlan) -> str | None:
    """Say which part of the data the run would collect. None means all of it."""
    if plan.ranges is not None:
        return ", ".join(f"{low} to {high}" for low, high in plan.ranges) or "nothing: all of it is there"
    if names := [stream.name for stream in plan.streams if stream.name and stream.cursor_field]:
        return (
            f"{len(names)} of {format_count(len(plan.streams), 'table')} from their own cursors; "
            "`collect show` lists them"
        )
    return None if plan.since is None else f"rows from {plan.since}"


def _build_plan_row(plan: SubmitPlan) -> dict[str, Any]:
    keys = ("name", "tenant", "does", "task", "runs_at")
    return {key: getattr(plan, key) for key in keys} | {
        "sinks": " ".join(plan.sinks),
        "nodes": " ".join(plan.nodes),
        "shards": plan.shards,
    }
