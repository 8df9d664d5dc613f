"""`collect submit`: submits task files or many tasks from one file, or shows what a submit would do."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import Client, ProblemError
from collect_node.schema.tasks import BulkSubmitResult, SubmitPlan, Task
from node.cli.change import expand_sinks, find_existing_task
from node.cli.control import Yes
from node.cli.failures import OK, PARTLY, USAGE, CommandError, build_refusal_error, sanitize_text
from node.cli.output import format_changes, format_pairs, print_result
from node.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, ask_confirmation, call_mesh, combine_exit_codes
from node.cli.show import print_tasks
from node.cli.spec_files import read_specs
from node.cli.watch import follow_tasks
from state.envelope import chunk_by_size

MAX_BULK_LINES, MAX_BULK_BYTES = 5000, 8 << 20
"""The most lines and bytes in one bulk request."""
Specs = list[tuple[str, dict[str, Any]]]

OUTCOME_TEXTS = {
    "create": "would be a new task",
    "run": "exists, and would run again",
    "nothing": "exists, and collects new records automatically: nothing would change",
    "refuse": "exists with other values: `collect submit` refuses the file, `collect apply` changes the task",
}


def submit(
    *files: Annotated[str, Parameter(name="file", allow_leading_hyphen=True)],
    bulk: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    force: Flag = False,
    yes: Yes = False,
    durability: int | None = None,
    wait: Flag = False,
    plan: Flag = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Submit tasks: files in TOML, YAML or JSON, or many tasks from one file.

    For example:

        collect submit weather.toml --wait
        collect submit weather.toml --plan
        collect submit --bulk tasks.jsonl

    Args:
        files: Task files. Use - for standard input.
        bulk: A file with one JSON task per line, sent in large requests. Use - for standard input.
        force: Collect everything again: a range that was already collected, or an incremental task from its start.
        durability: Disks that must hold the task before the node answers, 1 or 2. Without it, the node waits
            as its setting says, and accepts one disk after a second.
        wait: Follow the tasks until they end.
        plan: Show what would happen, and change nothing.
    """
    for name in files:
        if name.startswith("-") and name != "-":
            raise CommandError(f"unknown option: {name}; for a file with this name, write ./{name}", USAGE)
    if durability not in (None, 1, 2):
        raise CommandError("--durability must be 1 or 2", USAGE)
    if plan and (bulk is not None or wait):
        raise CommandError("--plan cannot be combined with --bulk or --wait", USAGE)
    if bulk is not None:
        if files or wait:
            raise CommandError("--bulk cannot be combined with task files or --wait", USAGE)
        if force and not yes:
            ask_confirmation(
                f"{bulk}: existing tasks collect everything again, and a sink without a key gets duplicates. Go on?"
            )
        return _submit_bulk(bulk, durability, output, endpoint, force=force)
    if not files:
        raise CommandError("name a task file, such as: collect submit task.toml (- reads standard input)", USAGE)
    specs = [spec for name in files for spec in read_specs(name)]
    if plan:
        return _show_plans(specs, output, endpoint, force=force)
    if (
        force
        and not yes
        and (duplicating := call_mesh(endpoint, lambda client: _find_duplicating_tasks(client, specs)))
    ):
        names = ", ".join(map(sanitize_text, duplicating))
        ask_confirmation(f"{names}: a sink has no key, so rows that were collected before will be there twice. Go on?")
    tasks, refused = call_mesh(endpoint, lambda client: _submit_specs(client, specs, durability, force=force))
    if tasks:
        print_tasks(tasks, output)
    _print_warnings(tasks, refused)
    code = combine_exit_codes(refused, len(specs))
    if wait and tasks:
        with nullcontext() if output == "table" else redirect_stdout(sys.stderr):
            ended = call_mesh(endpoint, lambda client: follow_tasks(client, [task.id for task in tasks], tenant=None))
        if ended != OK and code != PARTLY:
            code = ended
    return code


async def _find_duplicating_tasks(client: Client, specs: Specs) -> list[str]:
    """Return the existing tasks that would store the rows of their range a second time."""
    names = []
    for _, task in (task for label, spec in specs for task in expand_sinks(label, spec)):
        sinks = task.get("sink")
        keyed = [isinstance(s, dict) and s.get("key") for s in (sinks if isinstance(sinks, list) else [sinks])]
        if task.get("mode") == "range" and not all(keyed) and isinstance(task.get("name"), str):
            names += [task["name"]] if await find_existing_task(client, task) is not None else []
    return names


def _print_warnings(tasks: list[Task], refused: list[CommandError]) -> None:
    for text in [
        *(f"warning: {task.name or task.id}: {sanitize_text(w)}" for task in tasks for w in task.warnings),
        *refused,
    ]:
        print(text, file=sys.stderr)


async def _submit_specs(
    client: Client, specs: Specs, durability: int | None, *, force: bool
) -> tuple[list[Task], list[CommandError]]:
    tasks: list[Task] = []
    refused: list[CommandError] = []
    for label, spec in specs:
        try:
            if "sinks" in spec:
                tasks += await client.submit_with_sinks(spec, durability=durability, force=force)
            else:
                tasks.append(await client.submit_task(spec, durability=durability, force=force))
        except ProblemError as error:
            refused.append(build_refusal_error(label, error.problem))
    return tasks, refused


def _submit_bulk(path: Path, durability: int | None, output: Output, endpoint: Endpoint, *, force: bool) -> int:
    """Submit the lines in large requests. Refused lines are reported with their number."""

    async def send_chunks(client: Client) -> BulkSubmitResult:
        total = BulkSubmitResult(accepted=0, ids=[], rejected=[], durability=2)
        for first, lines in _read_chunks(path):
            answer = await client.submit_batch(b"\n".join([*lines, b""]), durability=durability, force=force)
            for line in answer.rejected:
                line.line += first
            total.accepted += answer.accepted
            total.ids += answer.ids
            total.rejected += answer.rejected
            total.durability = min(total.durability, answer.durability)
        return total

    answer = call_mesh(endpoint, send_chunks)
    if output == "table":
        print(f"{answer.accepted:,} accepted, {len(answer.rejected):,} refused, stored on {answer.durability} disks")
    else:
        print_result(answer, [{"line": i, "id": ref} for i, ref in enumerate(answer.ids, 1)], output)
    refused = [build_refusal_error(f"{path} line {line.line}", line.problem) for line in answer.rejected]
    _print_warnings([], refused)
    return combine_exit_codes(refused, answer.accepted + len(refused))


def _read_chunks(path: Path) -> Iterator[tuple[int, list[bytes]]]:
    """Yield (lines before, lines) for each request. Empty lines are kept, so that line numbers match the file."""
    try:
        with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file:
            yield from _split_into_chunks(file)
    except OSError as error:
        raise CommandError(f"{path}: cannot be read: {error.strerror}", USAGE) from None


def _split_into_chunks(file: Iterable[bytes]) -> Iterator[tuple[int, list[bytes]]]:
    first = 0
    lines = (raw.rstrip(b"\r\n") for raw in file)
    for chunk in chunk_by_size(lines, lambda line: max(len(line), MAX_BULK_BYTES // MAX_BULK_LINES), MAX_BULK_BYTES):
        yield first, chunk
        first += len(chunk)


def _show_plans(specs: Specs, output: Output, endpoint: Endpoint, *, force: bool) -> int:
    """Returns the exit code that the submit would have."""
    files, refused = call_mesh(endpoint, lambda client: _fetch_plans(client, specs, force=force))
    plans = [plan for file in files for plan in file]
    if output != "table":
        print_result(plans, [_build_plan_row(plan) for plan in plans], output)
    for plan in plans:
        if output == "table":
            print(_describe_plan(plan))
        for warning in plan.warnings:
            print(f"warning: {plan.name or 'the task'}: {sanitize_text(warning)}", file=sys.stderr)
    for text in refused:
        print(text, file=sys.stderr)
    return combine_exit_codes(
        [*refused, *(file for file in files if any(one.does == "refuse" for one in file))], len(specs)
    )


async def _fetch_plans(
    client: Client, specs: Specs, *, force: bool
) -> tuple[list[list[SubmitPlan]], list[CommandError]]:
    """Return the plans of the tasks in each file, and the refusals."""
    plans, refused = list[list[SubmitPlan]](), list[CommandError]()
    for label, spec in specs:
        try:
            plans.append(await client.plan_task(spec, force=force))
        except ProblemError as error:
            refused.append(build_refusal_error(label, error.problem))
    return plans, refused


def _describe_plan(plan: SubmitPlan) -> str:
    lines = [f"{plan.name or 'the task'} {OUTCOME_TEXTS[plan.does]}", *format_changes(plan.changes)]
    runs = plan.runs_at or "at once" if plan.does in ("create", "run") else None
    about = {"runs": runs, "collects": _describe_extent(plan), "writes to": ", ".join(plan.sinks)}
    return "\n  ".join([*lines, *format_pairs(about).splitlines()])


def _describe_extent(plan: SubmitPlan) -> str | None:
    """Say which part of the data the run would collect. None means all of it."""
    if plan.ranges is not None:
        return ", ".join(f"{low} to {high}" for low, high in plan.ranges) or "nothing: all of it is there"
    return None if plan.since is None else f"records from {plan.since}"


def _build_plan_row(plan: SubmitPlan) -> dict[str, Any]:
    keys = ("name", "tenant", "does", "task", "runs_at")
    return {key: getattr(plan, key) for key in keys} | {"sinks": " ".join(plan.sinks)}
