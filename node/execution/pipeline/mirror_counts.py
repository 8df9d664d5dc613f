"""Notices rows that others have added to a mirror, before a new load of its table deletes them.

A copy is counted once after its load. From then on, each insert and delete that the task writes changes that number,
which is stored with the checkpoint. A copy with more rows has rows from elsewhere.

The number is only an estimate if a transform may drop or multiply rows, if there are dead letters, or if the table was
never loaded. A load that nobody has asked for then goes on with a warning, and does not stop the table.
"""

import math
import operator
from collections import Counter
from collections.abc import Callable, Mapping

from collect_node.plugin import Batch, Comparable, Permanent
from collect_node.plugin.changes import CHANGE, RowCount, TableState
from collect_node.plugin.copies import CopyContext
from collect_node.plugin.tables import choose_on_delete
from node.execution.host.change_rules import holds_mirror
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.stored_rows import open_copy
from node.spec import streams

RECOUNT_SECONDS = 30.0
"""The time between two counts of a table that was stopped because of added rows."""


def _list_exact_mirrors(plugins: JobPlugins) -> list[int]:
    """List the indexes of the sinks that delete deleted rows. A load of the others keeps all rows."""
    if not holds_mirror(plugins.spec, plugins.registry):
        return []
    actions = [choose_on_delete(table.get("on_delete"), changes=True) for table in plugins.spec.sink]
    return [index for index, action in enumerate(actions) if action == "delete"]


def _name_stream(plugins: JobPlugins, table: str) -> str:
    return streams.get_stream_label(plugins.spec.source, plugins.registry.get_source(plugins.source)) or table


def _locate_copy(plugins: JobPlugins, table: str) -> CopyContext:
    return CopyContext(task=plugins.job.key.task, stream=_name_stream(plugins, table), mode="upsert", changes=True)


async def _count_rows(plugins: JobPlugins, sink: Comparable, table: str) -> int | None:
    try:
        return await sink.count_copy(_locate_copy(plugins, table))
    except Permanent as error:
        plugins.warn(f"the copy of {table} cannot be counted, so a new load would delete added rows unnoticed: {error}")
        return None


async def count_grown_mirrors(plugins: JobPlugins, expected: Mapping[str, int]) -> dict[str, int]:
    """Return the rows of each table's copy that has more than `expected`, and whose next load would delete them."""
    grown = {}
    for index in _list_exact_mirrors(plugins) if expected else ():
        async with open_copy(plugins, index) as sink:
            if sink is None:
                continue
            for table, rows in expected.items():
                stored = await _count_rows(plugins, sink, table) or 0
                if stored > rows and not (await sink.describe_copy(_locate_copy(plugins, table))).is_shared:
                    grown[table] = stored
    return grown


class MirrorCounts:
    """The `MirrorCounter` of one attempt. `count_letters`: returns the number of the shard's dead letters."""

    def __init__(self, plugins: JobPlugins, count_letters: Callable[[], int], now: Callable[[], float]) -> None:
        self._plugins = plugins
        self._count_letters = count_letters
        self._now = now
        self._sinks = _list_exact_mirrors(plugins)
        self._kinds: dict[str, Counter[str]] = {}
        """Stream -> the kinds of the changes that its visible copy has got since the last checkpoint."""
        self._uncountable: set[str] = set()
        self._problems: dict[str, tuple[float, str]] = {}
        """A stopped table -> when it was counted, and why it is stopped."""

    def record_batch(self, batch: Batch) -> None:
        """Note a batch after the transforms."""
        if not self._sinks or batch.change is None or batch.change.load:
            return
        if batch.change.action == "truncate":
            self._kinds[batch.stream] = Counter(truncate=1)
        elif batch.records:
            self._kinds.setdefault(batch.stream, Counter()).update(map(operator.itemgetter(CHANGE), batch.records))

    def update_counts(self, tables: Mapping[str, TableState]) -> None:
        written = self._kinds
        self._kinds = {}
        for table, state in tables.items() if written else ():
            if (count := state.count) and (kinds := written.get(_name_stream(self._plugins, table))):
                removed = count.added if kinds["truncate"] else count.removed
                state.count = RowCount(
                    added=count.added + kinds["insert"],
                    removed=removed + kinds["delete"],
                    is_estimate=count.is_estimate or bool(self._count_letters()),
                )

    async def count_new_copies(self, tables: Mapping[str, TableState], *, is_loaded: bool) -> None:
        new = [name for name, state in tables.items() if state.live and not (state.count or name in self._uncountable)]
        if not (new and self._has_own_copies(tables)):
            return
        async with open_copy(self._plugins, self._sinks[0]) as sink:
            for table in new:
                rows = None if sink is None else await _count_rows(self._plugins, sink, table)
                if rows is None:
                    self._uncountable.add(table)
                else:
                    is_exact = is_loaded and self._keeps_rows(table) and not self._count_letters()
                    tables[table].count = RowCount(added=rows, is_estimate=not is_exact)

    def _has_own_copies(self, tables: Mapping[str, TableState]) -> bool:
        """Check that no two tables are written into one."""
        sinks = [self._plugins.spec.sink[index] for index in self._sinks]
        return bool(sinks) and (len(tables) == 1 or all(map(streams.has_placeholder, sinks)))

    def _keeps_rows(self, table: str) -> bool:
        spec = self._plugins.spec
        options = [*spec.transform, *streams.merge_stream_rules(spec, _name_stream(self._plugins, table)).transform]
        steps = [streams.bind_transform(self._plugins.registry, step) for step in options]
        return all(plugin.describe_names(bound).keeps_rows for plugin, bound in steps)

    async def explain_added_rows(self, tables: Mapping[str, TableState], table: str) -> str:
        count = tables[table].count
        is_stopped = bool(tables[table].status)
        if count is None or not self._has_own_copies(tables) or (is_stopped and count.is_estimate):
            return ""
        counted_at, problem = self._problems.get(table, (-math.inf, ""))
        if problem and self._now() - counted_at < RECOUNT_SECONDS:
            return problem
        stored = (await count_grown_mirrors(self._plugins, {table: count.rows})).get(table)
        if stored is None:
            return ""
        if count.is_estimate:
            self._plugins.warn(
                f"table {table} was loaded again, and the load replaced up to {stored - count.rows:,} rows that may "
                "not have been from this task; keep your own rows in another table"
            )
            return ""
        stream = table if self._plugins.binder.has_several_streams else ""
        problem = (
            "it must be loaded again, but that would delete the rows that somebody else has added to its copy, "
            f"{stored - count.rows:,} in all; move them to another table, or give them up with "
            f"`{self._plugins.format_run_command('--full-refresh', stream)}`"
        )
        self._problems[table] = self._now(), problem
        return problem
