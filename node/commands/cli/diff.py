"""`collect diff`: compares the source of a task with its sinks."""

import asyncio
import contextlib
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError, Unreachable
from collect_node.plurals import format_count
from collect_node.schema.diff import DiffResult, RowDifference, StreamDiff, describe_stream_diff
from collect_node.schema.tasks import NO_NODE
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    Ref,
    RepeatedOption,
    Tenant,
    Yes,
    call_mesh,
    send_confirmed,
)
from node.commands.terminal.failures import UsageError, choose_exit_code, format_json, sanitize_text
from node.commands.terminal.inputs import parse_value
from node.commands.terminal.output import measure_width, pad_text, print_result, print_warning

SHOWN_ROWS = 10
"""The rows of each stream that the table names."""


def compare_task(
    ref: Annotated[Ref, Parameter(help="The task, by name or id. With SINK: a source as for `collect copy`.")],
    sink: Annotated[str, Parameter(help="The sink of a copy. No node is needed then.", show_default=False)] = "",
    /,
    *,
    stream: Annotated[
        RepeatedOption,
        Parameter(name=["--stream", "--table", "-t"], help="A table to compare; by default all. Wildcards work."),
    ] = (),
    quick: Annotated[
        Flag, Parameter(help="Compare values only where the numbers of rows differ, or rows differed before.")
    ] = False,
    repair: Annotated[Flag, Parameter(help="Rewrite the rows that differ.")] = False,
    rate: Annotated[str | None, Parameter(help="The most rows to read from the source, such as 50000/s.")] = None,
    site: Annotated[str | None, Parameter(help="For a task with `sites`: compare only this site.")] = None,
    target: Annotated[str | None, Parameter(help="With a list of targets: the id of the one to compare.")] = None,
    targets: Annotated[str | None, Parameter(help="With SINK: as for `collect copy`.")] = None,
    settings: Annotated[RepeatedOption, Parameter(name="--set", help="With SINK: as for `collect copy`.")] = (),
    header: Annotated[
        RepeatedOption, Parameter(name=["-H", "--header"], help="With SINK: as for `collect copy`.")
    ] = (),
    where: Annotated[RepeatedOption, Parameter(help="With SINK: as for `collect copy`.")] = (),
    compute: Annotated[RepeatedOption, Parameter(help="With SINK: as for `collect copy`.")] = (),
    transform: Annotated[RepeatedOption, Parameter(help="With SINK: as for `collect copy`.")] = (),
    last: Annotated[Flag, Parameter(help="Show the latest comparison instead of starting one.")] = False,
    yes: Yes = False,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Compare the source of a task with its sink, and name the rows that differ.

    On a table in use, a row counts only if it still differs after the task has caught up. `-o jsonl` prints one line
    for each row that differs, and `-o json` the whole result. With two addresses in place of a task, it compares what
    `collect copy SOURCE SINK` has copied, and needs no node.

    Exit codes: 0 equal or all repaired, 1 rows differ, 3 something was not compared. For example:

        collect diff orders
        collect diff orders --repair
        collect diff 'shops/{target.id}.db' all.db --targets shops.csv --target acme
    """
    if quick and repair:
        raise UsageError("--quick finds no rows to repair; leave out --quick or --repair")
    if last and any((sink, stream, quick, repair, rate, site, target)):
        raise UsageError("--last starts no comparison; give only the task")
    if sink and site:
        raise UsageError("--site needs a task with `sites`, and no sink")
    if not sink:
        _refuse_copy_options(
            {
                "--targets": targets,
                "--set": settings,
                "--where": where,
                "--compute": compute,
                "--transform": transform,
                "--header": header,
            }
        )

    options = {
        "streams": stream,
        "quick": quick,
        "repair": repair,
        "rate": _parse_rate_flag(rate),
        "site": site,
        "target": target,
    }

    if sink:
        from node.commands.copy.arguments import CopyArguments
        from node.commands.diff import compare_addresses
        from node.spec.diff_tasks import Comparison

        arguments = CopyArguments(
            source=ref, sink=sink, tables=stream, settings=settings, where=where, compute=compute, functions=transform,
            targets=targets or "", headers=header,
        )  # fmt: skip
        comparison = Comparison(task="", quick=quick, repair=repair, confirmed=yes, target=target or "")
        return print_results([compare_addresses(arguments, comparison, _parse_rate_flag(rate))], output)

    async def compare_sinks(client: AsyncClient) -> list[DiffResult]:
        tasks = await client.find_tasks(ref, tenant=tenant)
        if last:
            return [await client.get_diff(task.id) for task in tasks]
        # A repair reports its changes, and an unconfirmed one would compare all rows a second time.
        send = partial(send_confirmed, yes=yes, prints_losses=False)
        return [await send(partial(_run_diff, client, task.id, options)) for task in tasks]

    return print_results(call_mesh(endpoint, compare_sinks), output)


def _refuse_copy_options(options: dict[str, object]) -> None:
    """Raise UsageError for the first of these options that was given."""
    for option, given in options.items():
        if given:
            raise UsageError(f"{option} needs a source and a sink; a task is compared as it was submitted")


def _parse_rate_flag(text: str | None) -> float | None:
    from node.spec.units import parse_rate

    try:
        return None if text is None else parse_rate(parse_value(text))
    except ValueError as error:
        raise UsageError(f"--rate: {error}") from None


async def _run_diff(client: AsyncClient, task: str, options: dict[str, Any], *, yes: bool) -> DiffResult:
    """Show the progress on a terminal, and elsewhere say once that no node can compare. Ctrl-C cancels it."""
    seen: list[DiffResult] = []

    def show_progress(result: DiffResult) -> None:
        if sys.stderr.isatty():
            text = f"{result.progress or 0:.0%}, {format_count(result.rows, 'row')} read  {result.error or ''}"
            print(f"\r{sanitize_text(text):.79}\x1b[K", end="", file=sys.stderr, flush=True)
        elif _lacks_node(result) and not any(map(_lacks_node, seen)):
            print_warning(f"the comparison waits: {result.error}")
        seen[:] = [result]

    try:
        return await client.diff(task, **options, yes=yes, on_progress=show_progress)
    except asyncio.CancelledError:
        if seen:
            with contextlib.suppress(ProblemError, Unreachable):
                await client.cancel_diff(task)
        raise
    finally:
        if sys.stderr.isatty():
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def _lacks_node(result: DiffResult) -> bool:
    return result.state == "running" and NO_NODE in (result.error or "")


def print_results(results: Sequence[DiffResult], output: Output) -> int:
    """Print the comparisons of the tasks of one file, and return the exit code."""
    streams = [
        (_label_stream(results, result, stream), result, stream) for result in results for stream in result.streams
    ]
    if output == "table":
        if streams:
            print(*map(sanitize_text, _format_streams([(label, stream) for label, _, stream in streams])), sep="\n")
        if any(result.quick for result in results):
            print("note: values were compared only where the numbers of rows differ, or rows differed before")
    elif output == "json":
        print_result(results[0] if len(results) == 1 else results, [], output)
    else:
        rows = [_build_row(result, stream, row) for _, result, stream in streams for row in stream.differences]
        print_result(rows, rows, output)
        for label, _, stream in streams:
            _warn_of_unlisted_findings(label, stream)

    for result in results:
        if result.error or result.state == "running":
            print_warning(f"{result.name or result.task} was not compared: {result.error or 'it is still running'}")

    states = {result.state for result in results}
    return choose_exit_code(failed="different" in states, partly=bool(states & {"incomplete", "running"}))


def _build_row(result: DiffResult, stream: StreamDiff, row: RowDifference) -> dict[str, Any]:
    """Return the record that stands for a differing row in JSON Lines and CSV."""
    record: dict[str, Any] = {
        "task": result.name or result.task, "stream": stream.name, "sink": stream.sink, "kind": row.kind,
        "key": row.key, "columns": row.columns, "repaired": row.repaired,
    }  # fmt: skip
    if stream.site:
        record["site"] = stream.site
    return record


def _warn_of_unlisted_findings(label: str, stream: StreamDiff) -> None:
    """Print what a plain list of the differing rows does not show."""
    is_unlisted = stream.truncated or stream.rejected or stream.kept or stream.unsettled
    if is_unlisted or stream.error or (stream.remaining and not stream.differences):
        print_warning(f"{label}: {describe_stream_diff(stream)}; {len(stream.differences):,} rows are listed")
    if stream.repaired:
        for note in stream.notes:
            print_warning(f"{label}: {note}")


def _label_stream(results: Sequence[DiffResult], result: DiffResult, stream: StreamDiff) -> str:
    task = (result.name or result.task) if len(results) > 1 or not stream.name else ""
    sink = f"(sink {stream.sink + 1})" if any(other.sink for other in result.streams) else ""
    return " ".join(filter(None, (task, stream.name, stream.site and f"at {stream.site}", sink)))


def _format_streams(streams: Sequence[tuple[str, StreamDiff]]) -> Iterator[str]:
    sizes = [f"{stream.rows:,}" for _, stream in streams]
    label_width = max((measure_width(label) for label, _ in streams), default=0)
    size_width = max(map(len, sizes), default=0)
    for (label, stream), size in zip(streams, sizes, strict=True):
        unit = "row " if stream.rows == 1 else "rows"
        yield f"{pad_text(label, label_width)}   {size:>{size_width}} {unit}   {describe_stream_diff(stream)}"

    for label, stream in streams:
        if stream.differences or stream.examples or stream.notes:
            yield from ("", f"{label}:")
        yield from map(_format_row, stream.differences[:SHOWN_ROWS])
        more = stream.missing + stream.extra + stream.changed - SHOWN_ROWS
        if stream.differences and more > 0:
            yield f"  and {more:,} more; `--last -o jsonl` lists {'the first ones' if stream.truncated else 'them'}"
        yield from map(_format_row, stream.examples[:SHOWN_ROWS])
        yield from (f"  note: {note}" for note in stream.notes)


def _format_row(row: RowDifference) -> str:
    key = ", ".join(f"{name} = {format_json(value)}" for name, value in row.key.items())
    columns = f" ({', '.join(row.columns)})" if row.columns else ""
    repaired = ", repaired" if row.repaired else ""
    return f"  {row.kind:<9} {key:.200}{columns}{repaired}"
