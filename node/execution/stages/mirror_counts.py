"""Counts the rows of a mirror, to notice that somebody else has added rows to it or has emptied it.

Added rows. A copy is counted once after its load. From then on, each insert and delete that the task writes changes
that number, which is stored with the checkpoint. A copy with more rows has rows from elsewhere, which a new load or a
TRUNCATE would delete. The number is only an estimate if a transform may drop or multiply rows, if there are dead
letters, or if the table was never loaded. The table then stops only if the copy has more rows than all inserts and
updates can have added. Below that, the load or the TRUNCATE goes on with a warning.

An emptied copy. `TableState.min_rows` is what a count has seen, less the deletes since. A copy was emptied if it has
lost most of these rows, and has no more rows than the task has written since that count.

The job that writes into the sink does the counting. For a site, that is the receiver in the main mesh.
"""

import contextlib
import math
import operator
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping

from collect_node._plugin.changes import CHANGE, RowCount, TableState
from collect_node._plugin.copies import ALL_ROWS, CopyContext
from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.outcomes import FOREIGN_ROWS
from collect_node._plugin.tables import choose_on_delete
from collect_node.plugin import Batch, Comparable, Permanent, blame_table
from collect_node.plurals import format_count
from node.execution.host.change_rules import holds_mirror
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from plugins.shared.network.endpoint_errors import blame_endpoint

RECOUNT_SECONDS = 30.0
"""The time between two counts of a table that was stopped because of added rows."""
SAMPLE_ROWS = 1000
"""A check for an emptied copy may stop counting at this many rows, plus one for each change since the last count."""


@contextlib.asynccontextmanager
async def _open_mirror(plugins: JobPlugins) -> AsyncIterator[Comparable | None]:
    with blame_endpoint("sink"):  # its error passes through the source, which has asked for a count
        async with plugins.open_sink(0) as sink:
            yield sink if isinstance(sink, Comparable) else None


def _deletes_rows(info: JobInfo) -> bool:
    """Check whether the task has a mirror with `on_delete = "delete"`. Only then does a new load delete rows."""
    is_mirror = holds_mirror(info.spec, info.registry)
    return is_mirror and choose_on_delete(info.spec.sink[0].get("on_delete"), changes=True) == "delete"


def name_table_stream(info: JobInfo, table: str) -> str:
    """Return the stream under which the sinks get the changes of a table."""
    return info.stream_label or table


def _locate_copy(info: JobInfo, table: str, limit: int | None = None) -> CopyContext:
    return CopyContext(
        task=info.job.key.task,
        stream=name_table_stream(info, table),
        mode="upsert",
        changes=True,
        count_limit=limit,
    )


async def _count_rows(
    info: JobInfo, notices: JobNotices, sink: Comparable | None, table: str, limit: int | None = None
) -> int | None:
    """Count the rows of a copy, or at least `limit` of them. None: the sink cannot be read."""
    if sink is None:
        return None
    copy = _locate_copy(info, table, limit)
    try:
        rows = await sink.count_copy(copy)
        return await _count_by_reading(sink, copy) if rows is None else rows
    except Permanent as error:
        notices.report(as_warning(f"the copy of {table} cannot be counted, so changes by others go unnoticed: {error}"))
        return None


async def _count_by_reading(sink: Comparable, copy: CopyContext) -> int:
    rows = 0
    await sink.describe_copy(copy)
    async with contextlib.aclosing(sink.read_copy(copy, ALL_ROWS)) as batches:
        async for batch in batches:
            rows += len(batch.records) + len(batch.rejected)
            if rows >= (copy.count_limit or math.inf):
                break
    return rows


async def count_grown_mirrors(plugins: JobPlugins, expected: Mapping[str, int]) -> dict[str, int]:
    """Map each table whose copy has more rows than `expected` to its row count, if a new load would delete them."""
    grown = {}
    if expected and _deletes_rows(plugins.info):
        async with _open_mirror(plugins) as sink:
            for table, rows in expected.items():
                stored = await _count_rows(plugins.info, plugins.notices, sink, table) or 0
                if sink is not None and stored > rows:
                    is_shared = (await sink.describe_copy(_locate_copy(plugins.info, table))).is_shared
                    if plugins.info.scope or not is_shared:
                        grown[table] = stored
    return grown


class MirrorCounts:
    """Counts the rows of a mirror's tables during one attempt. The source uses it as its `MirrorCounter`.

    Args:
        plugins: The plugins of the job.
        count_letters: Returns the number of the shard's dead letters.

    """

    def __init__(self, plugins: JobPlugins, count_letters: Callable[[], int]) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._count_letters = count_letters
        self._now = plugins.process_host.monotonic
        self.deletes_rows = _deletes_rows(plugins.info)
        self._kinds: dict[str, Counter[str]] = {}
        """Stream -> the kinds of the changes that its visible copy has got since the last checkpoint."""
        self._uncountable: set[str] = set()
        self._is_locked = False
        self.accepts_gap = bool(plugins.info.job.past and plugins.info.job.past.accept_sink)
        """Whether the user has accepted the sink as it is, so that the next check treats no rows as lost."""
        self.is_refresh = False
        """Whether a site starts over, which the user has confirmed. Other sources do not ask in that case."""
        self._problems: dict[str, tuple[float, str]] = {}
        """A stopped table -> when it was counted, and why it is stopped."""

    def record_batch(self, batch: Batch) -> None:
        """Count the inserts, updates and deletes of a row batch that has passed the transforms."""
        if batch.change is None or batch.change.load:
            return
        if batch.change.action == "truncate":
            self._kinds[batch.stream] = Counter(truncate=1)
        elif batch.records:
            self._kinds.setdefault(batch.stream, Counter()).update(map(operator.itemgetter(CHANGE), batch.records))

    def record_flush(self) -> None:
        """Note that the sink has an open transaction. A database file may then be locked, so it is not counted."""
        self._is_locked = "path" in self._info.spec.sink[0]

    def update_counts(self, tables: Mapping[str, TableState]) -> None:
        written = self._kinds
        self._kinds = {}
        self._is_locked = False
        if not written:
            return

        for table, state in tables.items():
            if not (kinds := written.get(name_table_stream(self._info, table))):
                continue
            state.min_rows = 0 if kinds["truncate"] else max(0, state.min_rows - kinds["delete"])
            state.writes += kinds.total()

            if state.load:  # the copy may lack rows: an update then adds one, and a delete finds none
                kinds = Counter(truncate=kinds["truncate"], insert=kinds["insert"] + kinds["update"])
            if count := state.count:
                removed = count.added if kinds["truncate"] else count.removed
                state.count = RowCount(
                    added=count.added + kinds["insert"],
                    removed=removed + kinds["delete"],
                    is_estimate=count.is_estimate or bool(self._count_letters()),
                    max_rows=self._advance_max_rows(count, kinds),
                )

    def _advance_max_rows(self, count: RowCount, kinds: Counter[str]) -> int | None:
        if count.max_rows is None or self._count_letters():  # a replay adds rows that nobody counts
            return None
        return (0 if kinds["truncate"] else count.max_rows) + kinds["insert"] + kinds["update"]

    async def count_new_copies(self, tables: Mapping[str, TableState], *, is_loaded: bool) -> None:
        """Count the sink's rows for each `live` table that has no count yet, and store the count in its `TableState`.

        It does nothing unless `on_delete` is "delete". `is_loaded` says that the copies have all rows of the source.
        """
        uncounted = [name for name, state in tables.items() if state.live and not state.count]
        new = [name for name in uncounted if name not in self._uncountable]
        if not (new and self.deletes_rows):
            return

        async with _open_mirror(self._plugins) as sink:
            for table in new:
                if (rows := await _count_rows(self._info, self._plugins.notices, sink, table)) is None:
                    self._uncountable.add(table)
                else:
                    is_exact = is_loaded and self._keeps_rows(table) and not self._count_letters()
                    max_rows = None if is_exact or self._count_letters() else rows
                    tables[table].count = RowCount(added=rows, is_estimate=not is_exact, max_rows=max_rows)
                    tables[table].min_rows = rows
                    tables[table].writes = 0

    def _keeps_rows(self, table: str) -> bool:
        steps = self._info.bind_transforms(name_table_stream(self._info, table))
        return all(plugin.describe_names(bound).keeps_rows for plugin, bound in steps)

    async def find_emptied_copies(self, tables: Mapping[str, TableState], names: Collection[str]) -> list[str]:
        """Return the named tables whose copies somebody else has emptied or dropped.

        For the other copies that it counts, it updates `min_rows` and `writes` in their `TableState`.
        """
        names = [name for name in names if tables[name].min_rows or tables[name].writes]
        if self.accepts_gap:
            self.accepts_gap = False
            for state in tables.values():
                state.min_rows = 0
        # A database file cannot be counted during a transaction. `consumed`: another program removes rows on purpose.
        if not names or self._is_locked or self._info.spec.expect.consumed:
            return []
        async with _open_mirror(self._plugins) as sink:
            return [name for name in names if sink is not None and await self._was_emptied(sink, name, tables[name])]

    async def _was_emptied(self, sink: Comparable, table: str, state: TableState) -> bool:
        limit = SAMPLE_ROWS + state.writes
        if (stored := await _count_rows(self._info, self._plugins.notices, sink, table, limit)) is None:
            return False
        has_lost_rows = stored <= state.writes and 2 * stored < state.min_rows
        if has_lost_rows and not await sink.was_erased(_locate_copy(self._info, table)):
            return True
        state.min_rows = stored if stored < limit else max(stored, state.min_rows)
        state.writes = 0
        return False

    async def has_added_rows(self, tables: Mapping[str, TableState], table: str) -> bool:
        count = tables[table].count
        return count is not None and bool(await count_grown_mirrors(self._plugins, {table: max(0, count.rows)}))

    async def explain_added_rows(self, tables: Mapping[str, TableState], table: str, *, truncates: bool = False) -> str:
        """Say why the table must stop instead of deleting rows that others have added to its copy; "" if it need not.

        If the count is uncertain, it only warns and returns "". `truncates` says that the rows would be deleted by a
        TRUNCATE of the source, and not by a new load. For a site, it raises TableError instead of returning a reason.
        """
        count = tables[table].count
        cause = "its TRUNCATE" if truncates else "its new load"
        if self.deletes_rows and (table in self._uncountable or self._is_locked):
            note = f"table {table}: its copy could not be counted before {cause}, which deletes rows of others too"
            self._plugins.notices.report(as_note(note))
            return ""
        if count is None:
            return ""

        counted_at, problem = self._problems.get(table, (-math.inf, ""))
        if problem and self._now() - counted_at < RECOUNT_SECONDS:
            return problem

        expected = max(0, count.rows)
        if (stored := (await count_grown_mirrors(self._plugins, {table: expected})).get(table)) is None:
            return ""
        max_rows = count.max_rows if count.is_estimate else expected
        if max_rows is None or stored <= max_rows or self.is_refresh:
            if not tables[table].status:  # a stopped or dropped table has missed changes, which explains any count
                self._warn_of_deletion(table, f"{cause} deletes up to {format_count(stored - expected, 'row')}")
            return ""

        number = f"at least {stored - max_rows:,}" if count.is_estimate else f"{stored - max_rows:,} in all"
        problem = self._refuse_deletion(table, number, truncates=truncates)
        self._problems[table] = self._now(), problem
        return problem

    def _refuse_deletion(self, table: str, number: str, *, truncates: bool) -> str:
        """Return the reason for which a table with added rows stops; "" if the user has dismissed that."""
        notices = self._plugins.notices
        need = "the source has emptied it with TRUNCATE" if truncates else "it must be loaded again"
        problem = f"{need}, but that would delete the rows that somebody else has added to its copy, {number}"
        if self._info.job.site or notices.rules.accepts(FOREIGN_ROWS):
            with blame_table(table):  # a site has gone on already, so its delivery must be refused
                notices.report(FOREIGN_ROWS.attach(problem, "move them to another table"))
            return ""

        refresh = self._info.suggest_rerun(stream=table if self._plugins.binder.has_several_streams else "")
        dismissal = notices.rules.suggest_dismissal(FOREIGN_ROWS.kind)
        return f"{problem}; move them to another table, or {refresh} to give them up. To accept this, {dismissal}"

    def _warn_of_deletion(self, table: str, deletion: str) -> None:
        self._plugins.notices.report(
            as_warning(
                f"table {table}: {deletion} that may not have been from this task; keep your own rows in another table"
            )
        )
