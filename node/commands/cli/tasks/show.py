"""The commands that show tasks: list, show, why, errors."""

import shutil
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node._plugin.faults import name_host, put_reason_first
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.diff import DiffResult, describe_stream_diff
from collect_node.schema.targets import format_states
from collect_node.schema.tasks import (
    NO_NODE,
    QUARANTINED,
    ChangeStatus,
    DeadLetterItem,
    ErrorEntry,
    ForecastRange,
    Run,
    Shard,
    StreamStatus,
    Task,
    TaskPage,
    describe_steps,
)
from collect_node.site_status import format_summary, list_problem_lines
from node.base.error_summary import list_other_host_failures, summarize_errors
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    Ref,
    RepeatedOption,
    Tenant,
    call_mesh,
    send_confirmed,
)
from node.commands.cli.tasks.batch_hints import hint_at_batch
from node.commands.cli.tasks.sites import MAX_ROWS, print_sites, require_local_runs
from node.commands.cli.tasks.targets import format_target_summary, show_failed_targets, show_targets
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text
from node.commands.terminal.output import (
    format_pairs,
    format_table,
    measure_width,
    print_item,
    print_items,
    print_result,
    print_warnings,
    should_use_colour,
)
from node.spec.units import format_duration, format_size

PAGE_SIZE = 1000
MAX_LISTED_FIELDS = 8
"""Maximum new fields listed in a table."""
MAX_DESCRIPTION_LENGTH = 40
"""Characters of a description that a list shows."""
MIN_ERROR_WIDTH = 24
"""Characters of an error that a list shows even if its lines then wrap: enough for "503 Service Unavailable"."""

T = TypeVar("T")
NodeNames = dict[str, str]
RunOutcome = Literal["succeeded", "partial", "failed", "cancelled"]


def list_tasks(
    *,
    state: RepeatedOption = (),
    tenant: str | None = None,
    name: str | None = None,
    last_run: RunOutcome | None = None,
    batch: str | None = None,
    error: str | None = None,
    description: str | None = None,
    sort: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None,
    limit: int = 100,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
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
        batch: Only tasks of this batch.
        error: Only tasks whose last error contains this text.
        description: Only tasks whose description contains this text.
        sort: Sort by name, state, priority, created, updated, next, records, lag, progress or rate. A minus before
            the word reverses the order.
        limit: Show at most this many tasks; 0 shows all.
    """
    filters = {"state": state, "tenant": tenant, "name": name, "last_run": last_run, "sort": sort}
    filters |= {"batch": batch, "error": error, "description": description}
    page = call_mesh(endpoint, lambda client: _fetch_tasks(client, limit, filters))
    print_tasks(page.items, output)
    if page.next is not None:
        print(f"there are more than {format_count(limit, 'task')}; use --limit 0 to list all", file=sys.stderr)
    if page.missing:
        print(page.explain_missing(), file=sys.stderr)


async def _fetch_tasks(client: AsyncClient, limit: int, filters: dict[str, Any]) -> TaskPage:
    """Fetch at most `limit` tasks, or all for 0, and join the pages into one."""
    tasks = list[Task]()
    missing = list[str]()
    cursor = None
    while True:
        size = min(PAGE_SIZE, limit - len(tasks)) if limit else PAGE_SIZE
        page = await client.list_tasks(**filters, limit=size, cursor=cursor)
        tasks += page.items
        missing += page.missing
        cursor = page.next
        if cursor is None or (limit and len(tasks) >= limit):
            return msgspec.structs.replace(page, items=tasks, missing=missing)


def show_task(
    ref: Ref,
    /,
    *,
    runs: Flag = False,
    shards: Flag = False,
    coverage: Flag = False,
    spec: Flag = False,
    sites: Flag = False,
    targets: Flag = False,
    failed_targets: Flag = False,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show one task: its state, runs, shards, coverage or specification.

    If the task has `sinks`, it shows the state of each. If it has `sites`, it shows a row for each site. For example:

        collect show weather
        collect show weather --coverage

    Args:
        runs: Show its last runs, oldest first.
        shards: Show the shards of its last run.
        coverage: Show which ranges are collected, which are missing, and which were collected twice.
        spec: Show its specification as JSON.
        sites: Show only the sites of a task with `sites`, and all of them.
        targets: Show the last success, cursor, rows and error of each of its `[targets]`, problems first.
        failed_targets: Print the failed ones as a list that a task can read again: in CSV, or with `-o jsonl`.
    """
    flags = {"spec": spec, "runs": runs, "shards": shards, "coverage": coverage, "sites": sites, "targets": targets}
    flags["failed-targets"] = failed_targets
    parts = [part for part, wanted in flags.items() if wanted] or ["task"]
    if len(parts) > 1 and output != "table":
        raise UsageError(f"-o {output} shows one thing at a time, not --{' --'.join(parts)}")

    with hint_at_batch([ref], "task batch {}", tenant=tenant, endpoint=endpoint):
        if runs or shards or coverage:
            require_local_runs(call_mesh(endpoint, lambda client: client.find_tasks(ref, tenant=tenant))[0])

        for part in parts:
            if len(parts) > 1:
                print(f"\n{part}:" if part != parts[0] else f"{part}:")
            SECTION_PRINTERS[part](ref, tenant, output, endpoint)


async def _fetch_group_warnings(client: AsyncClient, tasks: list[Task]) -> list[str]:
    """Return the warnings of the tasks of several sinks. A list of tasks lacks most of them."""
    details = [await client.get_task(task.id) for task in tasks]
    return [f"{task.name}: {warning}" for task in details for warning in task.warnings]


def _show_task_summary(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    (task, *others), names = call_mesh(endpoint, with_node_names(lambda client: client.find_tasks(ref, tenant=tenant)))
    if others:
        print_tasks([task, *others], output)
        if output == "table":
            print_warnings(call_mesh(endpoint, lambda client: _fetch_group_warnings(client, [task, *others])))
    elif output == "table":
        print(format_task(task, names))
        if diff := call_mesh(endpoint, lambda client: _fetch_last_diff(client, task)):
            print(f"\n{_format_diff_summary(diff)}")
        print_warnings(task.warnings)
    else:
        print_item(task, build_task_row, output)
    if output == "table" and task.sites and task.sites.count:
        print()
        _show_sites(ref, task.tenant, output, endpoint, limit=MAX_ROWS)


def _show_sites(ref: str, tenant: str | None, output: Output, endpoint: Endpoint, *, limit: int = 0) -> None:
    sites = call_mesh(endpoint, lambda client: client.list_sites(task=ref, tenant=tenant))
    print_sites(sites, output, of_task=True, limit=limit)


async def _fetch_last_diff(client: AsyncClient, task: Task) -> DiffResult | None:
    try:
        return await client.get_diff(task.id, summary=True)
    except ProblemError:  # it was never compared
        return None


def _format_diff_summary(result: DiffResult) -> str:
    """Describe a comparison for `collect show`: its outcome, and the streams that are not equal."""
    time = result.finished_at or result.started_at
    subject = f" of target {result.target}" if result.target else ""
    head = f"last diff{subject}: {result.state}"
    if time:
        head += f", {time}"
    if result.error:
        head += f"; {result.error}"

    lines = [head]
    for stream in result.streams:
        if stream.state not in ("equal", "running"):
            label = " at ".join(filter(None, (stream.name, stream.site))) or f"sink {stream.sink + 1}"
            lines.append(f"  {label}: {describe_stream_diff(stream)}")
    return "\n".join(map(sanitize_text, lines))


def _show_spec(ref: str, tenant: str | None, _output: Output, endpoint: Endpoint) -> None:
    task = call_mesh(endpoint, lambda client: client.get_task(ref, tenant=tenant))
    print_result(task.spec, [], "json")


def _show_runs(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    print_items(call_mesh(endpoint, lambda client: client.list_runs(ref, tenant=tenant)), build_run_row, output)


def _show_shards(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    shards, names = call_mesh(endpoint, with_node_names(lambda client: client.list_shards(ref, tenant=tenant)))
    print_items(shards, lambda shard: _build_shard_row(shard, names if output == "table" else {}), output)


def with_node_names(
    fetch: Callable[[AsyncClient], Awaitable[T]],
) -> Callable[[AsyncClient], Awaitable[tuple[T, NodeNames]]]:
    """Wrap a request so that it also returns the names of the nodes by id."""

    async def fetch_with_names(client: AsyncClient) -> tuple[T, NodeNames]:
        return await fetch(client), {node.id: node.name for node in (await client.get_cluster()).nodes}

    return fetch_with_names


def explain_task(
    ref: Ref, /, *, tenant: Tenant = None, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """Explain why a task does or does not progress.

    For example:

        collect why weather
    """
    with hint_at_batch([ref], "task batch {}", tenant=tenant, endpoint=endpoint):
        answer = call_mesh(endpoint, lambda client: client.explain_task(ref, tenant=tenant))
    head = {"task": answer.task, "state": answer.state}
    if output != "table":
        print_result(answer, [{**head, "reason": reason} for reason in answer.reasons], output)
        return
    print(format_pairs({"task": answer.task, "status": answer.status or answer.state}, colour=should_use_colour()))
    for reason in answer.reasons:
        print(f"- {sanitize_text(reason)}")
    if any(node["reasons"] for node in answer.nodes):
        print(format_table([{"node": n["name"], "why not": ", ".join(n["reasons"]) or None} for n in answer.nodes]))


_CAUSE_COLUMNS = ("cause", "count", "stream", "column", "reason")


def show_errors(
    ref: Ref,
    /,
    *,
    dead_letters: Flag = False,
    causes: Flag = False,
    discard: Flag = False,
    cause: str | None = None,
    yes: Flag = False,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show the errors of a task, one line for each cause, or its dead letters.

    For example:

        collect task errors weather
        collect task errors weather --dead-letters > bad.jsonl

    Args:
        dead_letters: Print the rejected rows, one JSON object per line. Edit them and replay them with
            `collect task retry --file`.
        causes: List the dead letters in groups, by table, column and cause.
        discard: Delete all dead letters of the task without delivering them. This resolves their alert.
        cause: With --discard: delete only the group with this id, which --causes shows.
        yes: Do not ask before discarding.
    """
    if cause is not None and not discard:
        raise UsageError("--cause needs --discard; --causes lists the groups")

    with hint_at_batch([ref], "task batch {}", tenant=tenant, endpoint=endpoint):
        task = call_mesh(endpoint, lambda client: client.get_task(ref, tenant=tenant))
    if "sites" in task.spec:
        _show_site_errors(task, output, endpoint, wants_letters=discard or causes or dead_letters)
    elif discard:
        _discard_letters(ref, tenant, endpoint, cause=cause, yes=yes)
    elif causes:
        groups = call_mesh(endpoint, lambda client: client.group_dead_letters(ref, tenant=tenant))
        print_items(groups, lambda group: {name: getattr(group, name) for name in _CAUSE_COLUMNS}, output)
    elif dead_letters:
        # JSON lines are the default, because they can be edited and replayed.
        letters = call_mesh(endpoint, lambda client: _fetch_letters(client, ref, tenant))
        print_items(letters, msgspec.to_builtins, "jsonl" if output == "table" else output)
    else:
        entries = call_mesh(endpoint, lambda client: client.list_errors(ref, tenant=tenant))
        if output == "table":
            print("\n".join(map(sanitize_text, summarize_errors(entries))) or "no errors")
        else:
            print_items(entries, _build_error_row, output)


def _show_site_errors(task: Task, output: Output, endpoint: Endpoint, *, wants_letters: bool) -> None:
    if wants_letters:
        raise CommandError(
            f"the dead letters of {task.name} stay at its sites, so list or discard them there; "
            f"`collect show {task.name}` counts them, and `collect task retry {task.name} --dead-letters` replays them"
        )
    sites = call_mesh(endpoint, lambda client: client.list_sites(task=task.id))
    if output == "table":
        print("\n".join(map(sanitize_text, list_problem_lines(sites))) or "no errors")
    else:
        rows = [{"site": site.name, **msgspec.structs.asdict(problem)} for site in sites for problem in site.problems]
        print_result(rows, rows, output)


def _discard_letters(ref: str, tenant: str | None, endpoint: Endpoint, *, cause: str | None, yes: bool) -> None:
    task = call_mesh(endpoint, lambda client: client.get_task(ref, tenant=tenant))
    after = call_mesh(
        endpoint, lambda client: send_confirmed(partial(client.discard_dead_letters, task.id, cause=cause), yes=yes)
    )
    print(f"dead letters discarded: {task.dead_letters - after.dead_letters:,}")


async def _fetch_letters(client: AsyncClient, ref: str, tenant: str | None) -> list[DeadLetterItem]:
    letters = list[DeadLetterItem]()
    cursor = None
    while True:
        page = await client.list_dead_letters(ref, tenant=tenant, cursor=cursor, limit=PAGE_SIZE)
        letters += page.items
        if (cursor := page.next) is None:
            return letters


def print_tasks(tasks: list[Task], output: Output) -> None:
    if output != "table":
        print_items(tasks, build_task_row, output)
        return

    rows = [build_short_task_row(task) for task in tasks]
    errors = [_describe_failure(task) for task in tasks]
    if any(errors) and sys.stdout.isatty():
        used = max(map(measure_width, format_table(rows).splitlines())) + len("  ")
        room = max(MIN_ERROR_WIDTH, shutil.get_terminal_size().columns - used)
        errors = [f"{error[: room - 1]}…" if error and len(error) > room else error for error in errors]
    print_result(tasks, [row | {"error": error} for row, error in zip(rows, errors, strict=True)], output)


def _describe_failure(task: Task) -> str | None:
    """Return the error of a task that has failed or is failing, with the reason first so that it can be cut off."""
    if task.last_error and (task.state == "failed" or task.status == "failing"):
        return put_reason_first(name_host(task.last_error, task.last_fault))
    return None


def build_short_task_row(task: Task) -> dict[str, Any]:
    """Build the row of a task for a table, which should fit 80 columns."""
    scheduled = "schedule" in task.spec or "after" in task.spec
    tenant = None if task.tenant == "default" else task.tenant
    next_run = task.next_run_at and f"{task.next_run_at[:16]}Z"
    note = {"no-node": NO_NODE, QUARANTINED: QUARANTINED}.get(task.reason_code or "")
    records = task.run.records.written if task.run and not task.has_only_steps else None
    row = {
        "task": task.name or task.id,
        "tenant": tenant,
        "status": task.status or task.state,
        "last run": task.last_run if scheduled else None,
        "progress": format_progress(task.run),
        "records": records,
        "dead letters": task.dead_letters or None,
        "next run": next_run,
        "note": note,
        "label": None if task.name else task.label or None,
        "description": _shorten_description(task.description) or None,
    }

    if (sites := task.sites) is not None:
        row |= {"records": sites.delivered_records, "dead letters": sites.dead_letters or None}
        row["note"] = row["note"] or format_summary(sites)
    if task.targets and task.targets.states:
        row["note"] = row["note"] or format_states(task.targets.states)
    return row


def _shorten_description(text: str) -> str:
    return text if len(text) <= MAX_DESCRIPTION_LENGTH else f"{text[: MAX_DESCRIPTION_LENGTH - 1]}…"


def build_task_row(task: Task) -> dict[str, Any]:
    run = task.run
    return {
        "id": task.id,
        "name": task.name,
        "tenant": task.tenant,
        "state": task.state,
        "mode": task.mode,
        "priority": task.priority,
        "progress": format_progress(run),
        "records": run.records.written if run else None,
        "steward": task.steward,
        "next_run": task.next_run_at,
        "last_run": task.last_run,
        "dead_letters": task.dead_letters,
        "label": task.label,
        "last_error": task.last_error,
    }


def format_progress(run: Run | None) -> str | None:
    return None if run is None or run.progress is None else f"{run.progress:.0%}"


_ROW_PROPERTIES = ("mode", "run read", "run written", "run skipped", "run dead", "run rate", "run shards")
"""The lines of `format_task` that say nothing about a task of steps alone."""


def format_task(task: Task, names: NodeNames) -> str:
    """Format a task as lines of names and values. `names`: node id -> name."""
    head = _describe_task(task, names) | _describe_forecast(task) | _describe_changes(task.changes)
    if task.has_only_steps:
        head = {name: value for name, value in head.items() if name not in _ROW_PROPERTIES} | {
            "steps": describe_steps(task)
        }
    pairs = format_pairs(head, colour=should_use_colour())
    if failures := list_other_host_failures(task):
        pairs = "\n".join([pairs, "", *map(sanitize_text, failures)])

    if task.targets is not None:
        return f"{pairs}\n\n{format_target_summary(task.targets)}"
    changes = task.changes
    if changes and (changes.tables or changes.dead_letters):
        return "\n".join([pairs, "", *map(sanitize_text, _list_table_problems(changes))])
    if task.streams:
        return f"{pairs}\n\n{format_streams(task.streams)}"
    return pairs


def _describe_task(task: Task, names: NodeNames) -> dict[str, Any]:
    """Return the names and values that describe a task and its current or last run."""
    run = task.run
    status = None if task.status == task.state else task.status
    is_running = run and not run.finished_at  # otherwise the run that is shown below is the last one
    head: dict[str, Any] = {
        "id": task.id,
        "name": task.name,
        "description": task.description or None,
        "tenant": task.tenant,
        "state": task.state,
        "status": status or None,
        "reason": task.reason and name_host(task.reason, task.reason_fault),
        "last run": task.last_run if is_running else None,
        "dead letters": task.dead_letters or None,
        "mode": task.mode,
        "priority": str(task.priority),
        "scheduler": names.get(task.steward or "", task.steward),
        "next run": task.next_run_at,
        "created": task.created_at,
        "revision": str(task.revision),
    }

    if run is not None:
        head |= {name if name == "run" else f"run {name}": value for name, value in build_run_row(run).items()}
        del head["run warnings"]  # they are among the warnings of the task
        head["written in 24 h"] = None if run.sink_bytes_per_day is None else format_size(run.sink_bytes_per_day)
        head["waiting"] = run.sink_wait

    pruned = task.pruned
    if pruned and pruned.runs:
        states = ", ".join(f"{count:,} {state}" for state, count in pruned.runs.items())
        head["pruned runs"] = f"{states}; {format_count(pruned.records.written, 'row')} written"
    return head


def _list_table_problems(changes: ChangeStatus) -> list[str]:
    """Return a line for each table of a change stream that is not streaming, or has dead letters."""
    lines = [
        name_host(f"table {table.name} is {table.state}" + (f": {table.reason}" if table.reason else ""), table.fault)
        for table in changes.tables
    ]
    for name, count in changes.dead_letters.items():
        lines.append(f"table {name} has {format_count(count, 'dead letter')}, so rows may be missing or out of date")
    return lines


def _describe_changes(changes: ChangeStatus | None) -> dict[str, str | None]:
    """Describe a change stream. Its lag behind the log takes the place of the time since the last run."""
    if changes is None:
        return {}
    size = "" if changes.lag_bytes is None else f", {changes.lag_bytes:,} bytes"
    kept = "" if changes.retained_bytes is None else f", keeps {changes.retained_bytes:,} bytes of log"
    return {
        "lag": None if changes.lag_s is None else f"{changes.lag_s:,.1f} s{size}",
        "replication slot": changes.slot and changes.slot + kept,
        "tables streaming": f"{changes.streaming:,} of {changes.streaming + len(changes.tables):,}",
    }


def _shorten_position(position: Any) -> Any:
    """Of a checkpoint of change data capture, keep only the place in the log."""
    return position["log"] if isinstance(position, dict) and position.keys() >= {"log", "step", "at"} else position


def format_streams(streams: Sequence[StreamStatus]) -> str:
    """Format a row for each stream, followed by their errors and warnings in full."""
    notes = (
        sanitize_text(f"{stream.name or 'the table'}: {text}")
        for stream in streams
        for text in filter(None, (stream.error and name_host(stream.error, stream.fault), *stream.warnings))
    )
    return "\n".join([format_table(list(map(_build_stream_row, streams)), colour=should_use_colour()), *notes])


def _build_stream_row(stream: StreamStatus) -> dict[str, Any]:
    cursor = stream.cursor_field
    if cursor and stream.cursor is not None:
        cursor += f" = {stream.cursor}"
    modes = ", ".join(filter(None, (stream.mode, *dict.fromkeys(stream.write_modes))))
    has_run = stream.state not in ("pending", "skipped", "missing")
    read, written = (stream.records.read, stream.records.written) if has_run else (None, None)
    return {
        "stream": stream.name or None,
        "state": stream.state,
        "mode": modes or None,
        "key": ", ".join(stream.key) or None,
        "cursor": cursor,
        "read": read,
        "written": written,
        "dead letters": stream.dead_letters or None,
    }


def _describe_forecast(task: Task) -> dict[str, str | None]:
    """Say whether the task is on time, and what its earlier runs predict."""
    times = {"lag": task.lag_s, "late by": task.late_s}
    delays = {name: format_duration(seconds) if seconds else None for name, seconds in times.items()}
    if task.lag_records is not None:
        delays["lag"] = ", ".join(filter(None, (delays["lag"], format_count(task.lag_records, "row"))))

    if (forecast := task.forecast) is None:
        return delays
    return delays | {
        "expected rows": _format_forecast_band(forecast.records, "{:,.0f}".format),
        "expected duration": _format_forecast_band(forecast.seconds, format_duration),
        "expected end": f"in {_format_forecast_band(forecast.ends_in, format_duration)}" if forecast.ends_in else None,
        "anomalies": "still learning" if forecast.learning else None,
    }


def _format_forecast_band(band: ForecastRange, text: Callable[[float], str]) -> str:
    return f"{text(band.expected)} ({text(band.low)} to {text(band.high)})"


def build_run_row(run: Run) -> dict[str, Any]:
    records = run.records
    left_out = "; ".join(f"{count:,}: {why}" for why, count in records.dropped.items())
    changed_values = "; ".join(f"{count:,} in {why}" for why, count in records.changed_values.items())
    shards = " ".join(f"{count} {state}" for state, count in run.shards.items())
    anomalies = "; ".join(anomaly.text for anomaly in run.anomalies)

    return {
        "run": run.id,
        "state": run.state,
        "progress": format_progress(run),
        "read": records.read,
        "written": records.written,
        "skipped": records.skipped,
        "dead": records.dead,
        "left out": left_out or None,
        "changed values": changed_values or None,
        "schema changes": "; ".join(run.schema_changes) or None,
        "warnings": "; ".join(run.warnings) or None,
        "notes": "; ".join(run.notes) or None,
        "held back": ", ".join(run.held_back) or None,
        "new fields": _format_new_fields(run.new_fields),
        "rate": None if run.rate is None else f"{run.rate:,.0f}/s",
        "eta": None if run.eta_s is None else f"{run.eta_s:,.0f} s",
        "shards": shards or None,
        "started": run.started_at,
        "finished": run.finished_at,
        "error": run.error and name_host(run.error, run.fault),
        "unusual": anomalies or None,
        "due": run.due_at,
    }


def _format_new_fields(fields: Mapping[str, Sequence[str]]) -> str | None:
    """List the first fields, with their streams."""
    names = [f"{stream}.{name}" if stream else name for stream, new_fields in fields.items() for name in new_fields]
    return abbreviate_names(names, MAX_LISTED_FIELDS) or None


def _build_shard_row(shard: Shard, names: NodeNames) -> dict[str, Any]:
    fields = msgspec.to_builtins(shard) | {"node": names.get(shard.node or "", shard.node)}
    fields["position"] = _shorten_position(shard.position)
    columns = ("id", "state", "node", "attempt", "from", "to", "position")
    error = shard.error and name_host(shard.error, shard.fault)
    return {**{name: fields[name] for name in columns}, "written": shard.records.written, "error": error}


def _build_error_row(entry: ErrorEntry) -> dict[str, Any]:
    names = ("run", "shard", "step", "code", "count", "attempt", "at", "retry_at", "node", "reason")
    return {name: getattr(entry, name) for name in names}


def _show_coverage(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    answer = call_mesh(endpoint, lambda client: client.get_coverage(ref, tenant=tenant))
    kinds = (("covered", answer.covered), ("gap", answer.gaps), ("overlap", answer.overlaps))
    rows = [{"kind": kind, "from": span[0], "to": span[1]} for kind, spans in kinds for span in spans]
    if output != "table":
        print_result(answer, rows, output)
        return

    wanted = None if answer.wanted is None else f"{answer.wanted[0]} .. {answer.wanted[1]}"
    cursor = None if answer.cursor is None else str(_shorten_position(answer.cursor))
    print(format_pairs({"task": answer.task, "field": answer.field, "wanted": wanted, "cursor": cursor}))
    print(format_table([{name: str(value) for name, value in row.items()} for row in rows]))


SECTION_PRINTERS: dict[str, Callable[[str, str | None, Output, Endpoint], None]] = {
    "task": _show_task_summary,
    "spec": _show_spec,
    "runs": _show_runs,
    "shards": _show_shards,
    "coverage": _show_coverage,
    "sites": _show_sites,
    "targets": show_targets,
    "failed-targets": show_failed_targets,
}
"""What `collect show` can show of a task."""
