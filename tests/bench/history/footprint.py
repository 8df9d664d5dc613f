"""Measures what an ended task leaves on a node and in the sink. Bytes for a task are also megabytes for a million."""

import math
from collections.abc import AsyncIterator, Sequence

import asyncpg

from sharding.slots import GROUP_LINES
from tests.bench.figures import Figure
from tests.bench.history import tasks, usage
from tests.bench.small_tasks.lab import Lab, Sink
from tests.scenarios.mesh import Node
from tests.tools.references.markdown import render_table

BULK_TASKS = 20_000
OTHER_TASKS = 3000
_ARCHIVE_BYTES = "select sum(pgsize) from dbstat where name not in ('base', 'task_counts')"
"""Leaves out free pages, and the snapshots and counts of the slots, which do not grow with the history."""


async def report_footprint(lab: Lab, sink: Sink) -> AsyncIterator[Figure]:
    loads = {
        "in bulk": tasks.list_good_numbers(lab.scale_count(BULK_TASKS)),
        "failed in bulk": tasks.list_dead_numbers(lab.scale_count(OTHER_TASKS)),
        "singly": tasks.list_good_numbers(lab.scale_count(OTHER_TASKS)),
    }
    async with (
        lab.run_mesh(1, sink) as mesh,
        mesh.nodes[0].open_client() as client,
        asyncpg.create_pool(sink.url, min_size=1) as database,
    ):
        [node] = mesh.nodes
        await tasks.submit_batch(client, "warm", range(GROUP_LINES))
        await tasks.wait_until_archived([node], 1)

        for kind, numbers in loads.items():
            before = await _measure_sizes(node, database)
            submissions = tasks.count_archived(node)
            if kind == "singly":
                await tasks.submit_singly(client, numbers)
                submissions += len(numbers)
            else:
                await tasks.submit_batch(client, kind.replace(" ", "-"), numbers)
                submissions += math.ceil(len(numbers) / GROUP_LINES)
            await tasks.wait_until_archived([node], submissions)

            for name, size in (await _measure_sizes(node, database)).items():
                yield Figure(f"{kind}: {name}", (size - before[name]) / len(numbers), "bytes a task")
            memory = usage.measure_memory(node)
            yield Figure(f"{kind}: memory of the main process afterwards", memory["main process"] / 1e6, "MB")
            yield Figure(f"{kind}: memory of the workers afterwards", memory["workers"] / 1e6, "MB")


def format_table(figures: Sequence[Figure]) -> str:
    """Format the figures of `report_footprint` with one column for each kind of task."""
    rows: dict[str, dict[str, str]] = {}
    for figure in figures:
        kind, _, name = figure.name.partition(": ")
        rows.setdefault(f"{name}, {figure.unit}", {})[kind] = f"{figure.value:,.0f}"
    kinds = next(iter(rows.values()))
    return render_table(["", *kinds], [[name, *cells.values()] for name, cells in rows.items()])


async def _measure_sizes(node: Node, database: asyncpg.Pool) -> dict[str, int]:
    [(archive,)] = tasks.query_archive(node, _ARCHIVE_BYTES)
    disk = usage.measure_disk(node)
    receipts = await usage.measure_receipts(database)
    return {"archive": archive, "task logs": disk["task logs"], "audit log": disk["audit log"], "receipts": receipts}
