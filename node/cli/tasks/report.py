"""`collect task report`: where the time of a task went, and its errors by cause."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.schema.tasks import Run, Shard
from node.cli.failures import CommandError, sanitize_text
from node.cli.output import format_pairs, format_table, print_result
from node.cli.session import DEFAULT_ENDPOINT, Endpoint, Ref, Tenant, call_mesh
from node.cli.tasks.sites import require_local_runs
from node.error_summary import summarize_errors

MAX_SLOWEST_SHARDS = 5
ADVICE = {
    "source": "more `limits.shards` help if the source can serve several readers",
    "rate limit": "raise it with `collect task set TASK rate=NUMBER`",
    "transforms": "more `limits.shards` use more cores",
    "sinks": "a larger `limits.batch_records` may help",
}


class RunReport(msgspec.Struct, kw_only=True):
    """Times are seconds. `usual`: the median of the other runs that succeeded. `stages`: the sums over all shards.

    `last_error`: why the last run of the task failed, whichever run the report is about. `dead_letters`: of all runs.
    """

    task: str
    last_error: str | None
    dead_letters: int
    run: Run
    waited: float | None
    took: float | None
    usual: float | None
    stages: dict[str, float]
    nodes: list[dict[str, Any]]
    slowest: list[dict[str, Any]]
    errors: list[str]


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
    result = call_mesh(endpoint, lambda client: _build_report(client, ref, run, tenant))
    if output == "json":
        print_result(result, [], output)
    else:
        print("\n\n".join(_format_report_sections(result)))


async def _build_report(client: AsyncClient, ref: str, wanted: str | None, tenant: str | None) -> RunReport:
    task = await client.get_task(ref, tenant=tenant)
    require_local_runs(task)
    runs = await client.list_runs(task.id)
    run = next((other for other in runs if other.id == wanted), None) if wanted else task.run
    if run is None and wanted:
        raise CommandError(f"{ref} has no run {wanted!r}; `collect show {ref} --runs` lists them")
    if run is None:
        raise CommandError(f"{ref} has not run yet; `collect why {ref}` says why")
    shards = await client.list_shards(task.id, run=run.id)
    names = {node.id: node.name for node in (await client.get_cluster()).nodes}
    others = [other for other in runs if other.id != run.id]
    durations = [
        measure_seconds(other.started_at, other.finished_at) or 0.0 for other in others if other.state == "succeeded"
    ]
    errors = summarize_errors(entry for entry in await client.list_errors(task.id) if entry.run == run.id)
    earlier = Counter(other.error for other in others if other.error).most_common()
    return RunReport(
        task=task.name or task.id,
        last_error=task.last_error,
        dead_letters=task.dead_letters,
        run=run,
        waited=measure_seconds(run.scheduled_at, run.started_at),
        took=measure_seconds(run.started_at, run.finished_at or task.as_of),
        usual=statistics.median(durations) if durations else None,
        stages={stage: round(sum(shard.seconds.get(stage, 0.0) for shard in shards), 3) for stage in ADVICE},
        nodes=_sum_shards_by_node(shards, names),
        slowest=[
            {"slowest shards": shard.id, "attempts": shard.attempt, **_sum_shards([shard])}
            for shard in sorted(shards, key=lambda shard: -sum(shard.seconds.values()))[:MAX_SLOWEST_SHARDS]
        ],
        errors=[
            *(errors or filter(None, [run.error])),
            *(f"{count} of the other runs: {error}" for error, count in earlier),
        ],
    )


def measure_seconds(begin: str | None, end: str | None) -> float | None:
    """Return the seconds between two RFC 3339 timestamps, or None if one is missing."""
    if begin is None or end is None:
        return None
    return max(0.0, (datetime.fromisoformat(end) - datetime.fromisoformat(begin)).total_seconds())


def _sum_shards_by_node(shards: Sequence[Shard], names: Mapping[str, str]) -> list[dict[str, Any]]:
    groups: defaultdict[str, list[Shard]] = defaultdict(list)
    for shard in shards:
        if shard.node is not None:
            groups[names.get(shard.node, shard.node)].append(shard)
    return [{"node": node, "shards": len(group), **_sum_shards(group)} for node, group in sorted(groups.items())]


def _sum_shards(shards: Sequence[Shard]) -> dict[str, Any]:
    return {
        "records": sum(shard.records.read for shard in shards),
        "seconds": round(sum(sum(shard.seconds.values()) for shard in shards), 3),
    }


def _format_report_sections(result: RunReport) -> Iterable[str]:
    records = result.run.records
    times = {"waited": result.waited, "took": result.took, "usually": result.usual}
    yield format_pairs(
        {
            "task": result.task,
            "failing": result.last_error,
            "dead letters": result.dead_letters or None,
            "run": f"{result.run.id}, {result.run.state}",
            "records": f"{records.read:,} read, {records.written:,} written, {records.dead:,} set aside",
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
        yield format_table(result.nodes)
        yield format_table(result.slowest)
    else:
        yield "No shard has run for long enough to be measured."
    yield "\n".join(map(sanitize_text, ["ERRORS", *result.errors])) if result.errors else "No errors."
