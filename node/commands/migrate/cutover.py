"""Keeps track of the rows that are not yet proven equal, so that the cut-over compares only these.

Invariant: every row was equal when it was last compared, and has not changed since in either database; or it is still
pending. The watches begin before the first comparison, and make each later change pending again. A pending row is
compared only after the copy has got the change.

While the application runs, a row that differs may just be on its way. It counts as different when it has stayed exactly
the same for several rounds, in which the log has shown no change of it.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from collect_node.plurals import format_count
from node.commands.migrate.comparison import TableComparer, report_difference
from node.commands.migrate.databases.watching import ChangedRow, ChangedRows, LogWatch, identify_key
from node.commands.migrate.engine import MirrorProgress
from node.commands.migrate.structure.plan import Finding
from node.execution.row_comparison.results import ComparisonResult, RowDifference

CONFIRMING_ROUNDS = 3


class PendingRows:
    """The followed tables, whose changes `watch` collects and `mirror` applies."""

    def __init__(self, comparer: TableComparer, watch: LogWatch, mirror: MirrorProgress) -> None:
        self._comparer = comparer
        self._watch = watch
        self._mirror = mirror
        self._rounds = Counter[tuple[str, bytes, str]]()
        """A row that differs, with its values -> for how many rounds in a row."""

    @property
    def has_suspects(self) -> bool:
        return bool(self._rounds)

    async def describe_lag(self) -> str:
        """Say how far the copy is behind, and what a cut-over would compare now. Raises CommandError."""
        await self._mirror.refresh()
        changes = self._watch.changes
        parts = [format_count(sum(map(len, changes.rows.values())), "row"), *sorted(changes.tables)]
        return f"lag {self._mirror.position.lag:.1f} s; left to compare: {', '.join(parts)}"

    async def compare_all(self, tables: Collection[str]) -> None:
        """Compare whole tables while the application runs. The rows that differ become pending."""
        await self._mirror.wait_for_position(self._watch.last_change)
        await self._watch.drain()
        self._watch.changes = ChangedRows()  # the comparison sees these
        for name, result in (await self._comparer.compare_tables(dict.fromkeys(tables))).items():
            self._keep_differences(name, result)

    def _keep_differences(self, table: str, result: ComparisonResult | None) -> None:
        """Make the rows that differ pending again, or the whole table if the result does not list them all."""
        changes = self._watch.changes
        if result is None or result.missing_columns or len(result.differences) < sum(result.counts.values()):
            changes.add_table(table)
            return
        for row in result.differences:
            if not changes.has_row(table, row.key):
                changes.add_row(table, ChangedRow(row.key, exists=row.kind != "extra"))

    async def settle(self) -> list[Finding]:
        """Compare the pending rows while the application runs. Returns the differences that are certain."""
        watch = self._watch
        await watch.drain()
        taken = watch.changes.rows
        if not taken:
            self._rounds.clear()
            return []

        watch.changes = ChangedRows(tables=watch.changes.tables)
        await self._mirror.wait_for_position(watch.last_change)
        results = await self._comparer.compare_tables(_list_keys(taken))
        await watch.drain()

        # A row that has changed again during the comparison is pending anyway, so it is no suspect.
        suspects = dict[str, list[RowDifference]]()
        for name, result in results.items():
            if result is not None:
                suspects[name] = [row for row in result.differences if not watch.changes.has_row(name, row.key)]
                unchanged = (row for row in taken[name].values() if not watch.changes.has_row(name, row.key))
                if result.source_rows < sum(row.exists for row in unchanged):
                    watch.changes.add_table(name)  # these keys do not find their rows
            self._keep_differences(name, result)
        return self._confirm_suspects(suspects)

    def _confirm_suspects(self, suspects: Mapping[str, list[RowDifference]]) -> list[Finding]:
        """Count the rounds for which each row has differed in the same way, and report those that are certain."""
        before = self._rounds
        self._rounds = Counter()
        problems = []
        for name, rows in suspects.items():
            certain = []
            for row in rows:
                state = (name, identify_key(row.key), row.digest)
                self._rounds[state] = before[state] + 1
                if self._rounds[state] >= CONFIRMING_ROUNDS:
                    certain.append(row)
            if certain:
                counts = Counter(row.kind for row in certain)
                problems.append(report_difference(name, ComparisonResult(counts=counts, differences=certain)))
        return problems

    async def take_last_changes(self) -> ChangedRows:
        """Wait until the copy has all changes so far, and return what is pending. The application has stopped."""
        await self._watch.drain()
        changes = self._watch.changes
        self._watch.changes = ChangedRows()
        await self._mirror.wait_for_position(self._watch.last_change)
        return changes


def _list_keys(rows: Mapping[str, Mapping[bytes, ChangedRow]]) -> dict[str, list[dict[str, object]]]:
    return {name: [row.key for row in changed.values()] for name, changed in rows.items()}


async def compare_changes(comparer: TableComparer, changes: ChangedRows) -> list[Finding]:
    """Compare rows and tables while nothing writes, and return a problem for each table that differs."""
    results = await comparer.compare_tables({**_list_keys(changes.rows), **dict.fromkeys(changes.tables)})

    # If the keys do not find all their rows, the table is compared whole.
    unproven = []
    for name, rows in changes.rows.items():
        result = results[name]
        if result is None or result.source_rows < sum(row.exists for row in rows.values()):
            unproven.append(name)
    results |= await comparer.compare_tables(dict.fromkeys(unproven))

    return [report_difference(name, result) for name, result in results.items() if result and not result.is_equal]
