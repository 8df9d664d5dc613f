"""The commands that show tasks: list, show, why, errors."""

import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from cyclopts import Parameter

from collect_node import Client
from collect_node.schema.tasks import NO_NODE, QUARANTINED, ForecastRange, Run, Task, TaskPage
from node.cli.failures import USAGE, Failure, clean
from node.cli.output import colourful, emit, facts, table
from node.cli.session import DEFAULT, Endpoint, Flag, Many, Output, Ref, Tenant, call, confirm
from node.error_summary import causes
from node.spec.units import duration_text

PAGE = 1000
NAMED = 8
"""Maximum new fields listed in a table."""

T = TypeVar("T")
Names = dict[str, str]
Ending = Literal["succeeded", "partial", "failed", "cancelled"]


def list_tasks(
    *,
    state: Many = (),
    tenant: str | None = None,
    name: str | None = None,
    last_run: Ending | None = None,
    sort: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None,
    limit: int = 100,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> None:
    """List tasks.

    For example:

        collect list --last-run failed
        collect list --tenant sales --limit 0 -o csv
        collect list --state running --sort -rate

    Args:
        state: Only tasks in this state. Repeat it for several states. `failed` includes scheduled tasks whose last
            run failed.
        tenant: Only tasks of this tenant.
        name: Only tasks with this name. * stands for any text, as in 'feed-*'.
        last_run: Only tasks whose last run ended like this, whatever their state is now.
        sort: Sort by name, state, priority, created, updated, next, records, lag, progress or rate. A minus before
            the word reverses the order.
        limit: Show at most this many tasks; 0 shows all.
    """
    filters = {"state": state, "tenant": tenant, "name": name, "last_run": last_run, "sort": sort}
    found, last = call(endpoint, lambda client: _fetch(client, limit, filters))
    emit_tasks(found, output)
    if last.next is not None:
        print(f"there are more than {limit:,} tasks; use --limit 0 to list all", file=sys.stderr)
    if last.unsorted:
        print("too many tasks match to sort them all; filter them to see the right order", file=sys.stderr)
    if last.missing:
        slots = f"{len(last.missing)} slots ({', '.join(last.missing[:10])})"
        print(f"tasks may be missing: no node answered for {slots}", file=sys.stderr)


async def _fetch(client: Client, limit: int, filters: dict[str, Any]) -> tuple[list[Task], TaskPage]:
    """At most `limit` tasks, and the last page. That page lists the slots that are missing in any page."""
    found: list[Task] = []
    missing: list[str] = []
    cursor: str | None = None
    while True:
        size = min(PAGE, limit - len(found)) if limit else PAGE
        page = await client.list_tasks(**filters, limit=size, cursor=cursor)
        found += page.items
        missing += page.missing
        cursor = page.next
        if cursor is None or (limit and len(found) >= limit):
            return found, msgspec.structs.replace(page, missing=missing)


def show(
    ref: Ref,
    /,
    *,
    runs: Flag = False,
    shards: Flag = False,
    coverage: Flag = False,
    spec: Flag = False,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> None:
    """Show one task: its state, runs, shards, coverage or specification.

    If the task has `sinks`, it shows the state of each. For example:

        collect show weather
        collect show weather --coverage

    Args:
        runs: Show its last runs, oldest first.
        shards: Show the shards of its last run.
        coverage: Show which ranges are collected, which are missing, and which were collected twice.
        spec: Show its specification as JSON.
    """
    asked = {"spec": spec, "runs": runs, "shards": shards, "coverage": coverage}
    parts = [part for part, wanted in asked.items() if wanted] or ["task"]
    if len(parts) > 1 and output != "table":
        raise Failure(f"-o {output} shows one thing at a time, not --{' --'.join(parts)}", USAGE)
    for part in parts:
        if len(parts) > 1:
            print(f"\n{part}:" if part != parts[0] else f"{part}:")
        PARTS[part](ref, tenant, output, endpoint)


def _show_task(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    (task, *others), names = call(endpoint, with_names(lambda client: client.find_tasks(ref, tenant=tenant)))
    if others:
        emit_tasks([task, *others], output)
    elif output == "table":
        print(task_text(task, names))
        for warning in task.warnings:
            print(f"warning: {clean(warning)}", file=sys.stderr)
    else:
        emit(task, [task_row(task)], output)


def _show_spec(ref: str, tenant: str | None, _output: Output, endpoint: Endpoint) -> None:
    task = call(endpoint, lambda client: client.get_task(ref, tenant=tenant))
    emit(task.spec, [], "json")


def _show_runs(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    found = call(endpoint, lambda client: client.list_runs(ref, tenant=tenant))
    emit(found, [run_row(run) for run in found], output)


def _show_shards(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    found, names = call(endpoint, with_names(lambda client: client.list_shards(ref, tenant=tenant)))
    rows = [shard_row(msgspec.to_builtins(shard)) for shard in found]
    if output == "table":
        rows = [{**row, "node": names.get(row["node"], row["node"])} for row in rows]
    emit(found, rows, output)


def with_names(ask: Callable[[Client], Awaitable[T]]) -> Callable[[Client], Awaitable[tuple[T, Names]]]:
    """The answer, and the names of the nodes by their ids."""

    async def work(client: Client) -> tuple[T, Names]:
        return await ask(client), {node.id: node.name for node in (await client.get_cluster()).nodes}

    return work


def why(
    ref: Ref,
    /,
    *,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> None:
    """Explain why a task does or does not progress.

    For example:

        collect why weather
    """
    answer = call(endpoint, lambda client: client.explain_task(ref, tenant=tenant))
    if output != "table":
        emit(
            answer,
            [{"task": answer.task, "state": answer.state, "reason": r} for r in answer.reasons],
            output,
        )
        return
    print(facts({"task": answer.task, "state": answer.state}, colour=colourful()))
    for reason in answer.reasons:
        print(f"- {clean(reason)}")
    if any(node["reasons"] for node in answer.nodes):
        print(table([{"node": n["name"], "why not": ", ".join(n["reasons"]) or None} for n in answer.nodes]))


def errors(
    ref: Ref,
    /,
    *,
    dead_letters: Flag = False,
    discard: Flag = False,
    yes: Flag = False,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> None:
    """Show the errors of a task, one line for each cause, or its dead letters.

    For example:

        collect errors weather
        collect errors weather --dead-letters > bad.jsonl

    Args:
        dead_letters: Print the rejected records, one JSON object per line. Edit them and replay them with
            `collect retry --file`.
        discard: Delete all dead letters of the task without delivering them. This resolves their alert.
        yes: Do not ask before discarding.
    """
    if discard:
        _discard_letters(ref, tenant, endpoint, yes=yes)
        return
    if dead_letters:
        _print_letters(ref, tenant, output, endpoint)
        return
    found = call(endpoint, lambda client: client.list_errors(ref, tenant=tenant))
    if output == "table":
        print("\n".join(map(clean, causes(found))) or "no errors")
    else:
        emit(found, [_error_row(msgspec.to_builtins(entry)) for entry in found], output)


def _discard_letters(ref: str, tenant: str | None, endpoint: Endpoint, *, yes: bool) -> None:
    task = call(endpoint, lambda client: client.get_task(ref, tenant=tenant))
    if task.dead_letters and not yes:
        confirm(f"delete the {task.dead_letters:,} dead letters of {ref}? Their records will never be delivered.")
    call(endpoint, lambda client: client.discard_dead_letters(task.id))
    print(f"dead letters discarded: {task.dead_letters:,}")


def _print_letters(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    """Print dead letters as JSON lines unless another format is asked for, so that they can be edited."""

    async def fetch(client: Client) -> list[Any]:
        letters: list[Any] = []
        cursor: str | None = None
        while True:
            page = await client.list_dead_letters(ref, tenant=tenant, cursor=cursor, limit=PAGE)
            letters += page.items
            cursor = page.next
            if cursor is None:
                return letters

    letters = call(endpoint, fetch)
    emit(letters, [msgspec.to_builtins(letter) for letter in letters], "jsonl" if output == "table" else output)


def emit_tasks(tasks: list[Task], output: Output) -> None:
    emit(tasks, [(task_line if output == "table" else task_row)(task) for task in tasks], output)


def task_line(task: Task) -> dict[str, Any]:
    """A task in a table, which should fit 80 columns."""
    scheduled = task.spec.get("schedule") is not None
    return {
        "task": task.name or task.id,
        "tenant": None if task.tenant == "default" else task.tenant,
        "state": task.state,
        "last run": task.last_run if scheduled else None,
        "progress": percent(task.run),
        "records": task.run.records.written if task.run else None,
        "dead letters": task.dead_letters or None,
        "next run": task.next_run_at and f"{task.next_run_at[:16]}Z",
        "note": next(filter((task.reason or "").startswith, (NO_NODE, QUARANTINED)), None),
    }


def task_row(task: Task) -> dict[str, Any]:
    run = task.run
    return {
        "id": task.id,
        "name": task.name,
        "tenant": task.tenant,
        "state": task.state,
        "mode": task.mode,
        "priority": task.priority,
        "progress": percent(run),
        "records": run.records.written if run else None,
        "steward": task.steward,
        "next_run": task.next_run_at,
        "last_run": task.last_run,
        "dead_letters": task.dead_letters,
    }


def percent(run: Run | None) -> str | None:
    return None if run is None or run.progress is None else f"{run.progress:.0%}"


def task_text(task: Task, names: Names) -> str:
    """A task as lines of names and values. `names`: node id -> name."""
    run = task.run
    head = {
        "id": task.id,
        "name": task.name,
        "tenant": task.tenant,
        "state": task.state,
        "reason": task.reason,
        "last run": task.last_run if run and not run.finished_at else None,
        "dead letters": task.dead_letters or None,
        "mode": task.mode,
        "priority": str(task.priority),
        "steward": names.get(task.steward or "", task.steward),
        "next run": task.next_run_at,
        "created": task.created_at,
        "revision": str(task.revision),
    }
    if run is not None:
        head |= {
            "run": run.id,
            **{f"run {k}": v for k, v in run_row(run).items() if k != "run" and v is not None},
        }
    if pruned := task.pruned:
        states = ", ".join(f"{count:,} {state}" for state, count in pruned.runs.items())
        head["pruned runs"] = f"{states}; {pruned.records.written:,} records written"
    return facts(head | _outlook(task), colour=colourful())


def _outlook(task: Task) -> dict[str, str | None]:
    """Whether the task is on time, and what its earlier runs predict."""
    times = {"lag": task.lag_s, "late by": task.late_s}
    found = {name: duration_text(seconds) if seconds else None for name, seconds in times.items()}
    if (forecast := task.forecast) is None:
        return found
    return found | {
        "expected records": _band(forecast.records, "{:,.0f}".format),
        "expected duration": _band(forecast.seconds, duration_text),
        "expected end": f"in {_band(forecast.ends_in, duration_text)}" if forecast.ends_in else None,
        "anomalies": "still learning" if forecast.learning else None,
    }


def _band(band: ForecastRange, text: Callable[[float], str]) -> str:
    return f"{text(band.expected)} ({text(band.low)} to {text(band.high)})"


def run_row(run: Run) -> dict[str, Any]:
    records = run.records
    return {
        "run": run.id,
        "state": run.state,
        "progress": percent(run),
        "read": records.read,
        "written": records.written,
        "skipped": records.skipped,
        "dead": records.dead,
        "left out": "; ".join(f"{count:,}: {why}" for why, count in records.dropped.items()) or None,
        "new fields": _named(run.new_fields),
        "rate": None if run.rate is None else f"{run.rate:,.0f}/s",
        "eta": None if run.eta_s is None else f"{run.eta_s:,.0f} s",
        "shards": " ".join(f"{count} {state}" for state, count in run.shards.items()) or None,
        "started": run.started_at,
        "finished": run.finished_at,
        "error": run.error,
        "unusual": "; ".join(anomaly.text for anomaly in run.anomalies) or None,
    }


def _named(fields: Mapping[str, Sequence[str]]) -> str | None:
    """The first of the fields, with their streams."""
    names = [f"{stream}.{name}" if stream else name for stream, found in fields.items() for name in found]
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return ", ".join(names[:NAMED]) + more or None


def shard_row(shard: dict[str, Any]) -> dict[str, Any]:
    records = shard["records"]
    kept = ("id", "state", "node", "attempt", "from", "to", "position")
    return {**{name: shard[name] for name in kept}, "written": records["written"], "error": shard["error"]}


def _error_row(entry: dict[str, Any]) -> dict[str, Any]:
    names = ("run", "shard", "step", "code", "count", "attempt", "at", "retry_at", "node", "reason")
    return {name: entry[name] for name in names}


def _show_coverage(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    answer = call(endpoint, lambda client: client.get_coverage(ref, tenant=tenant))
    kinds = (("covered", answer.covered), ("gap", answer.gaps), ("overlap", answer.overlaps))
    rows = [{"kind": kind, "from": span[0], "to": span[1]} for kind, spans in kinds for span in spans]
    if output != "table":
        emit(answer, rows, output)
        return
    wanted = None if answer.wanted is None else f"{answer.wanted[0]} .. {answer.wanted[1]}"
    cursor = None if answer.cursor is None else str(answer.cursor)
    print(facts({"task": answer.task, "field": answer.field, "wanted": wanted, "cursor": cursor}))
    print(table([{name: str(value) for name, value in row.items()} for row in rows]))


PARTS = {
    "task": _show_task,
    "spec": _show_spec,
    "runs": _show_runs,
    "shards": _show_shards,
    "coverage": _show_coverage,
}
"""What `collect show` can show of a task."""
