"""Builds the report of a run: where its time went, and its errors by cause."""

import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated

from collect_node._plugin.faults import name_host
from collect_node.grouping import group_pairs
from collect_node.schema.results import NodeTime, RunReport, ShardTime, TargetLatency
from collect_node.schema.tasks import ErrorEntry, Run, Shard, Task, TaskEndpoint
from collect_node.site_status import explain_site_runs
from node.api.request import MAX_LIMIT
from node.api.response import Reply
from node.api.route import get
from node.api.signature import Param
from node.base.error_summary import summarize_errors
from node.base.problems import build_refusal
from node.core.machine import Core
from node.services.tasks.queries.read import ReadErrors, ReadRuns, ReadShards
from node.services.tasks.storage.replicas import READ_TASK, PathTask, ReadTask, Replicas
from node.spec.endpoints import add_endpoints
from sharding.ids import TaskId
from state.facts import STAGES

MAX_SLOWEST_SHARDS = 5


@dataclass(eq=False, repr=False)
class RunReports:
    tag = "tasks"

    core: Core
    replicas: Replicas

    @get("/v1/tasks/{id}/report", **READ_TASK)
    async def read_report(
        self, ref: PathTask, run: Annotated[str | None, Param("The run; by default the last.")] = None
    ) -> Reply[RunReport]:
        """Download the report of a run: its time by stage, target, node and shard, and its errors by cause."""
        task_id = await self.replicas.find_task_id(ref)
        task = await self.replicas.read(task_id.slot, ReadTask(str(task_id), run))
        name = task.name or task.id
        if "sites" in task.spec:
            raise build_refusal(409, "runs-at-sites", explain_site_runs(name))
        if task.run is None or task.run.started_at is None:
            raise build_refusal(409, "not-run", f"the run of {name} has not begun; `collect why {name}` says why")
        add_endpoints(task)
        report = await self._build_report(task_id, task, task.run)
        return Reply(report, {"Content-Disposition": f'attachment; filename="report-{task.run.id}.json"'})

    async def _build_report(self, task_id: TaskId, task: Task, run: Run) -> RunReport:
        shards = await self._fetch_shards(task_id, run.id)
        others = [other for other in await self.replicas.read(task_id.slot, ReadRuns(task.id)) if other.id != run.id]
        errors = await self.replicas.read(task_id.slot, ReadErrors(task.id))

        durations = [
            measure_seconds(other.started_at, other.finished_at) or 0.0
            for other in others
            if other.state == "succeeded"
        ]
        usual = statistics.median(durations) if durations else None
        stages = {stage: round(sum(shard.seconds.get(stage, 0.0) for shard in shards), 3) for stage in STAGES}
        return RunReport(
            task=task.name or task.id,
            last_error=task.last_error,
            dead_letters=task.dead_letters,
            run=run,
            waited=measure_seconds(run.scheduled_at, run.started_at),
            took=measure_seconds(run.started_at, run.finished_at or task.as_of),
            usual=usual,
            stages=stages,
            targets=list(_measure_servers(task, shards)),
            nodes=self._sum_shards_by_node(shards),
            slowest=_list_slowest_shards(shards),
            errors=_list_errors(run, others, errors),
        )

    async def _fetch_shards(self, task_id: TaskId, run: str) -> list[Shard]:
        shards: list[Shard] = []
        while True:
            call = ReadShards(str(task_id), run, (len(shards), len(shards) + MAX_LIMIT), by_state=False)
            page = await self.replicas.read(task_id.slot, call)
            shards += page.items
            if len(page.items) < MAX_LIMIT:
                return shards

    def _sum_shards_by_node(self, shards: Sequence[Shard]) -> list[NodeTime]:
        names: dict[str, str] = {node: member.meta.name for node, member in self.core.ownership.members.items()}
        groups = group_pairs((names.get(shard.node, shard.node), shard) for shard in shards if shard.node is not None)
        return [
            NodeTime(
                node=node,
                shards=len(group),
                records=sum(shard.records.read for shard in group),
                seconds=_sum_seconds(*group),
            )
            for node, group in sorted(groups.items())
        ]


def measure_seconds(begin: str | None, end: str | None) -> float | None:
    """Return the seconds between two RFC 3339 timestamps, or None if one is missing."""
    if begin is None or end is None:
        return None
    return max(0.0, (datetime.fromisoformat(end) - datetime.fromisoformat(begin)).total_seconds())


def _sum_seconds(*shards: Shard) -> float:
    return round(sum(sum(shard.seconds.values()) for shard in shards), 3)


def _list_slowest_shards(shards: Sequence[Shard]) -> list[ShardTime]:
    return [
        ShardTime(shard=shard.id, attempts=shard.attempt, records=shard.records.read, seconds=_sum_seconds(shard))
        for shard in sorted(shards, key=_sum_seconds, reverse=True)[:MAX_SLOWEST_SHARDS]
    ]


def _measure_servers(task: Task, shards: Sequence[Shard]) -> Iterator[TargetLatency]:
    """Yield the latency of the source and of the sinks.

    Shards that were retried are left out: their time is that of the last attempt, but their records are of all.
    """
    if task.source is None:  # a task of steps alone
        return
    measured = [shard for shard in shards if shard.seconds and shard.attempt <= 1 and shard.records.read]
    for stage, endpoints, counts in (
        ("source", [task.source], [shard.records.read for shard in measured]),
        ("sinks", task.sinks, [shard.records.written for shard in measured]),
    ):
        seconds = [shard.seconds[stage] for shard in measured]
        if any(counts):
            yield TargetLatency(
                stage=stage,
                target=", ".join(map(_name_endpoint, endpoints)),
                mean_ms=_compute_latency(sum(seconds), sum(counts)),
                worst_ms=max(
                    _compute_latency(spent, count) for spent, count in zip(seconds, counts, strict=True) if count
                ),
            )


def _compute_latency(seconds: float, records: int) -> float:
    """Return the milliseconds for 1,000 records."""
    return round(1e6 * seconds / records, 1)


def _name_endpoint(endpoint: TaskEndpoint) -> str:
    return f"{endpoint.system} {endpoint.place}".rstrip()


def _list_errors(run: Run, others: Sequence[Run], entries: Sequence[ErrorEntry]) -> list[str]:
    own = summarize_errors(entry for entry in entries if entry.run == run.id)
    earlier = Counter(name_host(other.error, other.fault) for other in others if other.error).most_common()
    if run.error and not own:
        own = [name_host(run.error, run.fault)]
    return [*own, *(f"{count} of the other runs: {error}" for error, count in earlier)]
