"""`collect submit`: submits task files or many tasks from one file, or shows what a submit would do."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import Client, ProblemError
from collect_node.schema.tasks import BulkSubmitResult, SubmitPlan, Task
from node.cli.change import known, tasks_of
from node.cli.control import Yes
from node.cli.failures import OK, PARTLY, USAGE, Failure, clean, refusal
from node.cli.output import change_lines, emit, facts
from node.cli.session import DEFAULT, Endpoint, Flag, Output, call, confirm, exit_code
from node.cli.show import emit_tasks
from node.cli.spec_files import read_specs
from node.cli.watch import follow
from state.envelope import chunk_by_size

LINES, BYTES = 5000, 8 << 20
"""The most lines and bytes in one bulk request."""
Specs = list[tuple[str, dict[str, Any]]]

DOES = {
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
    endpoint: Endpoint = DEFAULT,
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
            raise Failure(f"unknown option: {name}; for a file with this name, write ./{name}", USAGE)
    if durability not in (None, 1, 2):
        raise Failure("--durability must be 1 or 2", USAGE)
    if plan and (bulk is not None or wait):
        raise Failure("--plan cannot be combined with --bulk or --wait", USAGE)
    if bulk is not None:
        if files or wait:
            raise Failure("--bulk cannot be combined with task files or --wait", USAGE)
        if force and not yes:
            confirm(
                f"{bulk}: existing tasks collect everything again, and a sink without a key gets duplicates. Go on?"
            )
        return _bulk(bulk, durability, output, endpoint, force=force)
    if not files:
        raise Failure("name a task file, such as: collect submit task.toml (- reads standard input)", USAGE)
    specs = [spec for name in files for spec in read_specs(name)]
    if plan:
        return _show_plans(specs, output, endpoint, force=force)
    if force and not yes and (doubled := call(endpoint, lambda client: _doubled(client, specs))):
        names = ", ".join(map(clean, doubled))
        confirm(f"{names}: a sink has no key, so rows that were collected before will be there twice. Go on?")
    tasks, refused = call(endpoint, lambda client: _submit(client, specs, durability, force=force))
    if tasks:
        emit_tasks(tasks, output)
    _complain(tasks, refused)
    code = exit_code(refused, len(specs))
    if wait and tasks:
        with nullcontext() if output == "table" else redirect_stdout(sys.stderr):
            ended = call(endpoint, lambda client: follow(client, [task.id for task in tasks], tenant=None))
        if ended != OK and code != PARTLY:
            code = ended
    return code


async def _doubled(client: Client, specs: Specs) -> list[str]:
    """The known tasks that would add the rows of their range once more."""
    found = []
    for _, task in (task for label, spec in specs for task in tasks_of(label, spec)):
        sinks = task.get("sink")
        keyed = [isinstance(s, dict) and s.get("key") for s in (sinks if isinstance(sinks, list) else [sinks])]
        if task.get("mode") == "range" and not all(keyed) and isinstance(task.get("name"), str):
            found += [task["name"]] if await known(client, task) is not None else []
    return found


def _complain(tasks: list[Task], refused: list[Failure]) -> None:
    for text in [
        *(f"warning: {task.name or task.id}: {clean(w)}" for task in tasks for w in task.warnings),
        *refused,
    ]:
        print(text, file=sys.stderr)


async def _submit(
    client: Client, specs: Specs, durability: int | None, *, force: bool
) -> tuple[list[Task], list[Failure]]:
    tasks: list[Task] = []
    refused: list[Failure] = []
    for label, spec in specs:
        try:
            if "sinks" in spec:
                tasks += await client.submit_with_sinks(spec, durability=durability, force=force)
            else:
                tasks.append(await client.submit_task(spec, durability=durability, force=force))
        except ProblemError as error:
            refused.append(refusal(label, error.problem))
    return tasks, refused


def _bulk(path: Path, durability: int | None, output: Output, endpoint: Endpoint, *, force: bool) -> int:
    """Submit the lines in large requests. Refused lines are reported with their number."""

    async def work(client: Client) -> BulkSubmitResult:
        whole = BulkSubmitResult(accepted=0, ids=[], rejected=[], durability=2)
        for first, lines in _chunks(path):
            answer = await client.submit_batch(b"\n".join([*lines, b""]), durability=durability, force=force)
            for line in answer.rejected:
                line.line += first
            whole.accepted += answer.accepted
            whole.ids += answer.ids
            whole.rejected += answer.rejected
            whole.durability = min(whole.durability, answer.durability)
        return whole

    answer = call(endpoint, work)
    if output == "table":
        print(f"{answer.accepted:,} accepted, {len(answer.rejected):,} refused, stored on {answer.durability} disks")
    else:
        emit(answer, [{"line": i, "id": ref} for i, ref in enumerate(answer.ids, 1)], output)
    refused = [refusal(f"{path} line {line.line}", line.problem) for line in answer.rejected]
    _complain([], refused)
    return exit_code(refused, answer.accepted + len(refused))


def _chunks(path: Path) -> Iterator[tuple[int, list[bytes]]]:
    """Yield (lines before, lines) for each request. Empty lines are kept, so that line numbers match the file."""
    try:
        with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file:
            yield from _cut(file)
    except OSError as error:
        raise Failure(f"{path}: cannot be read: {error.strerror}", USAGE) from None


def _cut(file: Iterable[bytes]) -> Iterator[tuple[int, list[bytes]]]:
    first = 0
    lines = (raw.rstrip(b"\r\n") for raw in file)
    for some in chunk_by_size(lines, lambda line: max(len(line), BYTES // LINES), BYTES):
        yield first, some
        first += len(some)


def _show_plans(specs: Specs, output: Output, endpoint: Endpoint, *, force: bool) -> int:
    """Returns the exit code that the submit would have."""
    files, refused = call(endpoint, lambda client: _plans(client, specs, force=force))
    plans = [plan for file in files for plan in file]
    if output != "table":
        emit(plans, [_build_plan_row(plan) for plan in plans], output)
    for plan in plans:
        if output == "table":
            print(_describe_plan(plan))
        for warning in plan.warnings:
            print(f"warning: {plan.name or 'the task'}: {clean(warning)}", file=sys.stderr)
    for text in refused:
        print(text, file=sys.stderr)
    return exit_code([*refused, *(file for file in files if any(one.does == "refuse" for one in file))], len(specs))


async def _plans(client: Client, specs: Specs, *, force: bool) -> tuple[list[list[SubmitPlan]], list[Failure]]:
    """For each file the plans of its tasks, and the refusals."""
    plans, refused = list[list[SubmitPlan]](), list[Failure]()
    for label, spec in specs:
        try:
            plans.append(await client.plan_task(spec, force=force))
        except ProblemError as error:
            refused.append(refusal(label, error.problem))
    return plans, refused


def _describe_plan(plan: SubmitPlan) -> str:
    lines = [f"{plan.name or 'the task'} {DOES[plan.does]}", *change_lines(plan.changes)]
    runs = plan.runs_at or "at once" if plan.does in ("create", "run") else None
    about = {"runs": runs, "collects": _extent(plan), "writes to": ", ".join(plan.sinks)}
    return "\n  ".join([*lines, *facts(about).splitlines()])


def _extent(plan: SubmitPlan) -> str | None:
    """Which part of the data the run would collect; None: all."""
    if plan.ranges is not None:
        return ", ".join(f"{low} to {high}" for low, high in plan.ranges) or "nothing: all of it is there"
    return None if plan.since is None else f"records from {plan.since}"


def _build_plan_row(plan: SubmitPlan) -> dict[str, Any]:
    keys = ("name", "tenant", "does", "task", "runs_at")
    return {key: getattr(plan, key) for key in keys} | {"sinks": " ".join(plan.sinks)}
