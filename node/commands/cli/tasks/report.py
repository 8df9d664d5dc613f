"""`collect task report`: where the time of a task went, and its errors by cause."""

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from cyclopts import Parameter

from collect_node.schema.results import RunReport
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Ref, Tenant, call_mesh
from node.commands.terminal.failures import sanitize_text
from node.commands.terminal.output import format_pairs, format_table, print_result

ADVICE = {
    "source": "more `limits.shards` help if the source can serve several readers",
    "rate limit": "raise it with `collect task set TASK rate=NUMBER`",
    "transforms": "more `limits.shards` use more cores",
    "sinks": "a larger `limits.batch_records` may help",
}


def report_run(
    ref: Ref,
    *,
    run: Annotated[str | None, Parameter(help="The id of a run. By default the last one.")] = None,
    tenant: Tenant = None,
    output: Annotated[Literal["table", "json"], Parameter(name=["-o", "--output"], help="Output format.")] = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show where the time of a run went, by stage, node and shard, and the errors by cause.

    For example:

        collect task report weather
    """
    result = call_mesh(endpoint, lambda client: client.get_report(ref, tenant=tenant, run=run))
    if output == "json":
        print_result(result, [], output)
    else:
        print("\n\n".join(_format_report_sections(result)))


def _format_report_sections(result: RunReport) -> Iterable[str]:
    records = result.run.records
    times = {"waited": result.waited, "took": result.took, "usually": result.usual}
    yield format_pairs(
        {
            "task": result.task,
            "failing": result.last_error,
            "dead letters": result.dead_letters or None,
            "run": f"{result.run.id}, {result.run.state}",
            "rows": f"{records.read:,} read, {records.written:,} written, {records.dead:,} set aside",
            **{name: f"{seconds:,.1f} s" for name, seconds in times.items() if seconds is not None},
        }
    )

    if total := sum(result.stages.values()):
        slowest_stage = max(result.stages, key=result.stages.__getitem__)
        rows = [
            {"stage": stage, "seconds": spent, "percent": round(100 * spent / total)}
            for stage, spent in result.stages.items()
        ]
        yield f"{format_table(rows)}\nMost time went to the {slowest_stage}: {ADVICE[slowest_stage]}."
        if result.targets:
            yield f"Milliseconds for 1,000 rows:\n{format_table(msgspec.to_builtins(result.targets))}"
        yield format_table(msgspec.to_builtins(result.nodes))
        yield f"The slowest shards:\n{format_table(msgspec.to_builtins(result.slowest))}"
    else:
        yield "No shard has run for long enough to be measured."

    yield "\n".join(map(sanitize_text, ["ERRORS", *result.errors])) if result.errors else "No errors."
