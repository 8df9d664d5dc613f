"""Applies `on_delete` to a run with a cursor: deletes or marks the rows whose keys the source no longer has.

The job that publishes the run lists the keys of the source and those of the copy, and subtracts them in temporary
files. So neither database needs a temporary table, and an unchanged row is not written.

Invariant: a row is removed only if the job wrote it last or the user confirms it, a complete list of the source's keys
lacks it, and the table has no doubt (see `provenance`).
The list is read after the run's last commit, and the sink refuses the deletes once a
newer run has begun. So a row that is inserted meanwhile stays.

A full run into a table that has had a cursor leaves the deletes to its sink, and only counts them beforehand. Both
kinds of run hold too many deletes (see `delete_holds`), and remember the others (see `deleted_keys`).

Nothing is saved for a retry. A run that holds its deletes, or cannot find them, is published with a gap, and the next
one finds the same rows. Rows that others may have written are theirs, so keeping them is only a warning.
"""

import contextlib
import zlib
from typing import TYPE_CHECKING

from msgspec.structs import replace

from collect_node._plugin.notices import PLAIN_WARNING, Notice, as_warning
from collect_node._plugin.outcomes import DISMISSIBLE, RETURNED_ROWS, UNAPPLIED_DELETES
from collect_node._plugin.remedies import Remedy, SetOption
from collect_node.plugin import Batch, CollectError, Comparable, Sink, Source, Verifiable
from collect_node.plurals import format_count
from node.core.protocol.jobs import JobCounts
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.host.row_origins import DeleteCount, Doubt, Provenance
from node.execution.jobs.deleted_keys import DeletedKeys
from node.execution.jobs.source_keys import read_source_keys
from node.execution.pipeline.delete_holds import may_hold, review_hold
from node.execution.pipeline.provenance import (
    build_dismissal_id,
    can_delete_by_key,
    can_read_copy,
    count_days,
    list_dismissed,
    sweeps_by_keys,
)
from node.execution.pipeline.task_identity import decode_identity, encode_identity
from node.spec.effective import FULL_RUN_REMEDY, UNLISTED_KEYS, deletes_rows
from node.spec.kept_history import HISTORY_ID, HISTORY_NOTICE
from node.spec.streams import find_time_filter
from plugins.catalog.capabilities import (
    DeletesByKey,
    KeptRows,
    ListsKeys,
    RowKeys,
    TracksNewestRows,
    require_capability,
)

if TYPE_CHECKING:
    from node.execution.row_comparison.key_sets import KeySets
    from node.execution.row_comparison.spill import Spill

_REASONS: dict[Doubt, str] = {
    "went-back": "the source went back, so it may have lost them in a restore",
    "no-cursor": "the last cursor is unknown, so a restore looks like deletes (a hidden cursor needs a mask_key)",
    "other-source": "they may be from another server, table, filter or transform",
    "added-rows": "somebody else has added rows, which may be among them",
    "uncounted": "earlier runs recorded no keys, so rows that were inserted by hand may be among them",
    "emptied": "a run found none of the table's rows in the source",
    "history": "earlier runs kept them, so they may be a history",
}


def spares_unseen_rows(plugins: JobPlugins, index: int) -> bool:
    """Check whether a full run with `on_delete` must keep its sink from deleting the rows that it has not seen.

    That is so if runs with a cursor have filled the table, and either it has a doubt, or a filter depends on the time
    of the run and so hides older rows. Call `review_unseen_rows` first, which updates the doubts.
    """
    if not _follows_cursor_runs(plugins, index):
        return False
    return _has_window(plugins.info) or bool(plugins.provenances[index].doubts)


async def remove_missing_rows(plugins: JobPlugins, index: int, sink: Sink, counts: JobCounts) -> None:
    """Apply `on_delete` before a run is published, or report why rows stay. Call `verify_sink` first.

    A run that compares keys deletes the rows here. Any other leaves that to the publication; see `review_unseen_rows`.
    """
    info = plugins.info
    if not deletes_rows(info.spec.sink[index]):
        return

    compares_keys = sweeps_by_keys(info, index) or (_follows_cursor_runs(plugins, index) and _has_window(info))
    if compares_keys and not info.job.has_failed_shards:
        await _KeySweep(plugins, index, sink).run()
    await review_unseen_rows(plugins, index, sink, counts)


async def review_unseen_rows(plugins: JobPlugins, index: int, sink: Sink, counts: JobCounts) -> None:
    """Count the rows that publishing a full run would delete, update the table's doubts, and report rows that stay.

    This applies only to a table that runs with a cursor have filled. It shuts the sink down, and may write its
    identity.
    """
    info = plugins.info
    deletes_unseen_rows = _follows_cursor_runs(plugins, index) and not (counts.dead or info.job.has_failed_shards)
    if deletes_unseen_rows and not _has_window(info):
        await _KeySweep(plugins, index, sink).review_unseen_rows(counts.written)


def _follows_cursor_runs(plugins: JobPlugins, index: int) -> bool:
    """Check for a full run with `on_delete` into a table that runs with a cursor have filled."""
    info = plugins.info
    provenance = plugins.provenances.get(index)
    if provenance is None or not provenance.has_cursor:
        return False
    is_refresh = info.job.generation > provenance.generation
    return not is_refresh and info.sweeps_absent_rows(index) and can_read_copy(info, index)


def _has_window(info: JobInfo) -> bool:
    return find_time_filter(info.stream, info.bind_transforms()) is not None


def describe_table(info: JobInfo, index: int) -> str:
    table = info.spec.sink[index]
    name = table.get("table") or table.get("collection") or info.stream_name
    return f"table {name!r}" if name else "the copy"


class _KeySweep:
    """Finds the rows of one sink that the source no longer has, and deletes them if that is safe."""

    def __init__(self, plugins: JobPlugins, index: int, sink: Sink) -> None:
        self._plugins = plugins
        self._info = info = plugins.info
        self._index = index
        self._sink = sink
        self._provenance = plugins.provenances.get(index) or Provenance()
        self._copy = info.build_copy_context(index)
        self._place = describe_table(info, index)

    async def run(self) -> None:
        if obstacle := self._explain_obstacle():
            self._report_obstacle(obstacle)
            return
        if self._info.job.generation > self._provenance.generation:  # a full refresh replaces the rows anyway
            return
        if "history" in self._provenance.doubts:
            self._report_doubts()
            return
        if self._info.spec.source.get("allow_hidden_rows"):  # a submit refuses this, but a stored task may have it
            self._report_unapplied(
                "with allow_hidden_rows, a hidden row looks like a deleted one", "remove that option"
            )
            return

        try:
            async with self._plugins.open_source() as source:
                await self._sweep_rows(source)
        except CollectError as error:
            self._report_unapplied(error.message, error.remedy)
            await self._sink.shutdown()  # its connection may be broken; the publication opens another

    async def review_unseen_rows(self, written: int) -> None:
        """Update the doubts before a full run is published. `written` is the number of rows that it has written."""
        await self._sink.shutdown()  # the pool may have no second connection
        if can_delete_by_key(self._info, self._index):
            await self._review_unseen_keys(written)
        else:
            await self._review_replacement(written)

    async def _review_replacement(self, written: int) -> None:
        """Update the doubts about a sink that cannot delete by key, such as a lake table, and report them.

        Such a sink applies `on_delete` by replacing all its rows with the `written` rows of this run.
        """
        added_id = build_dismissal_id([self._place, "added-rows"])
        is_confirmed = added_id in list_dismissed(self._info)
        if (
            not is_confirmed
            and (await require_capability(self._sink, Verifiable).read_content(self._copy.task)).is_foreign
        ):
            doubts = self._provenance.doubts | {"added-rows": added_id}
            await self._store_provenance(replace(self._provenance, doubts=doubts))

        # The rows of this run are not visible yet, so this is a lower bound: each new row hides a deleted one.
        stored = await require_capability(self._sink, Comparable).count_copy(self._copy) or 0
        await self._review_hold(DeleteCount(missing=max(0, stored - written), stored=stored))
        if self._provenance.doubts:
            self._report_doubts()

    async def _review_unseen_keys(self, written: int) -> None:
        from node.execution.row_comparison.key_sets import KeySets

        sink = require_capability(self._sink, DeletesByKey)
        described = await require_capability(self._sink, Comparable).describe_copy(self._copy)
        key = self._info.drop_site_field(self._copy.key)
        with KeySets(Batch("", [], None, None), described, key, ignored=self._copy.key) as sets:
            unseen = sets.create_set()
            batches = sink.read_own_keys(self._copy, unseen_by=self._info.job.sink_run)
            await sets.add_batches(unseen, batches, is_source=False)

            if not unseen.rows:
                await self._store_provenance(replace(self._provenance, doubts={}, hold=None))
                return
            may_delete = await self._may_delete(DeleteCount(missing=unseen.rows, stored=unseen.rows + written))
            # Unless the incremental runs compare keys too, only the next full run can find these rows again, and it
            # copies them.
            if may_delete and self._provenance.first_sweep:
                await self._remember_keys(sets, unseen)

    def _report_obstacle(self, obstacle: str) -> None:
        """Report that `on_delete` removes nothing. A submit refuses most such tasks; see `node.spec.delete_rules`."""
        if self._info.job.mode != "full":
            self._report_unapplied(f"an incremental run finds no deleted rows, because {obstacle}", FULL_RUN_REMEDY)
        elif self._provenance.doubts:
            self._report_doubts()
        else:
            self._report_unapplied(f"its filter moves with the time, and {obstacle}", "remove on_delete or the filter")

    def _report_unapplied(self, reason: str, remedy: Remedy) -> None:
        problem = f"on_delete was not applied to {self._place}: {reason}"
        self._plugins.notices.report(UNAPPLIED_DELETES.attach(problem, remedy))

    def _explain_obstacle(self) -> str:
        """Say why no run of this job can compare keys; "" if it can."""
        info = self._info
        if info.spec.source.get("query") or not issubclass(info.source_class, ListsKeys):
            return UNLISTED_KEYS
        if info.writes_to_buffer or info.is_sink_remote(self._index):
            return "the sink runs on another node"
        if info.spec.combine_streams:
            return "several tables are read as one"
        if not can_delete_by_key(info, self._index):
            return f"the sink {info.spec.sink[self._index]['plugin']} cannot compare keys"
        return ""

    async def _sweep_rows(self, source: Source) -> None:
        from node.execution.row_comparison.key_sets import KeySets

        sink = require_capability(self._sink, DeletesByKey)
        await self._sink.shutdown()  # the pool may have no second connection
        described = await require_capability(self._sink, Comparable).describe_copy(self._copy)
        key = self._info.drop_site_field(self._copy.key)

        async with contextlib.aclosing(read_source_keys(self._plugins, source, key)) as batches:
            first = await anext(batches, Batch("", [], None, None))
            with KeySets(first, described, key, ignored=self._copy.key) as sets:
                present = sets.create_set()
                sets.add_batch(present, first, is_source=True)
                await sets.add_batches(present, batches, is_source=True)
                stored = sets.create_set()
                await sets.add_batches(stored, sink.read_keys(self._copy), is_source=False)

                await self._report_returned_keys(sets, stored, present)
                missing = await self._find_missing_keys(sets, stored, present)
                if not missing.rows:
                    await self._store_provenance(replace(self._provenance, doubts={}, hold=None))
                elif await self._may_delete(await self._count_deletes(sets, missing, stored)):
                    await self._remember_keys(sets, missing)
                    await self._delete_rows(sets, missing)

    async def _report_returned_keys(self, sets: "KeySets", stored: "Spill", present: "Spill") -> None:
        """Report a gap if rows that `on_delete` removed are back in the source, and no run has copied them again.

        Their keys are then dropped from the stored record of deleted keys, so it is reported once: a filter may keep
        them out of the copy for good.
        """
        deleted = DeletedKeys(self._provenance.deleted_keys)
        returned = await deleted.find_digests(sets.spell_keys(present))
        if not returned:
            return

        if returned - await deleted.find_digests(sets.spell_keys(stored)):
            problem = (
                f"the source again has rows that on_delete removed from {self._place}, and the cursor is past them"
            )
            remedy = ("to bring them back, ", self._info.suggest_reload())
            self._plugins.notices.report(RETURNED_ROWS.attach(problem, remedy))
        # If a row that was copied again is erased from the copy later, that is not our delete.
        deleted.remove_digests(returned)
        await self._store_provenance(replace(self._provenance, deleted_keys=deleted.encode()))

    async def _remember_keys(self, sets: "KeySets", keys: "Spill") -> None:
        """Record the keys of rows in the sink's identity. Call it before deleting them, so that a crash loses none."""
        deleted = DeletedKeys(self._provenance.deleted_keys)
        await deleted.add_keys(sets.spell_keys(keys), count_days(self._plugins))
        await self._store_provenance(replace(self._provenance, deleted_keys=deleted.encode()))

    async def _count_deletes(self, sets: "KeySets", missing: "Spill", stored: "Spill") -> DeleteCount:
        """Count the rows that would be deleted, and the rows that are stored.

        In a shared table, many missing rows belong to other writers. These are left out only if the deletes may
        otherwise be held back as too many, because that takes another read of the keys.
        """
        counted = DeleteCount(missing=missing.rows, stored=stored.rows)
        if not may_hold(self._provenance, counted, self._info.spec.expect):
            return counted

        own = sets.create_set()
        batches = require_capability(self._sink, DeletesByKey).read_own_keys(self._copy)
        await sets.add_batches(own, batches, is_source=False)
        remaining = await sets.subtract(own, missing)
        return DeleteCount(missing=own.rows - remaining.rows, stored=own.rows)

    async def _find_missing_keys(self, sets: "KeySets", stored: "Spill", present: "Spill") -> "Spill":
        missing = await sets.subtract(stored, present)
        if sets.is_exact or not missing.rows:
            return missing

        # A sink whose collation ignores case may store the source's row "A" under the key "a". Only it can tell.
        sink = require_capability(self._sink, DeletesByKey)
        respelled = sets.create_set()
        for keys in sets.list_chunks(await sets.subtract(present, stored)):
            await sets.add_batches(respelled, sink.read_keys(self._copy, self._add_scope(keys)), is_source=False)
        return await sets.subtract(missing, respelled)

    def _add_scope(self, keys: RowKeys) -> RowKeys:
        scope = self._info.scope
        return [(scope.value, *key) for key in keys] if scope else keys

    async def _may_delete(self, counted: DeleteCount) -> bool:
        """Update the stored doubts with this count, and return whether the missing rows may be deleted."""
        await self._review_hold(counted)
        if self._provenance.doubts:
            self._report_doubts(format_count(counted.missing, "row") if counted.missing else "the rows")
        return not self._provenance.doubts

    async def _review_hold(self, counted: DeleteCount) -> None:
        # The id derives from this run, so a dismissal that is left in a script confirms no later hold.
        name = build_dismissal_id([self._place, self._info.job.sink_run])
        await self._store_provenance(review_hold(self._provenance, counted, self._info.spec.expect, new_id=name))

    async def _delete_rows(self, sets: "KeySets", missing: "Spill") -> None:
        notices = self._plugins.notices
        kept = await self._delete_own_rows(sets, missing)
        if kept.foreign and await self._has_other_writer():
            self._warn_of_foreign_rows(kept.foreign)
        elif kept.foreign:
            kept = await self._offer_unknown_rows(sets, missing, kept)

        notices.log_event("on_delete has removed rows", stream=self._info.stream, rows=missing.rows - sum(kept))
        if kept.referenced:
            problem = f"{self._place} keeps {format_count(kept.referenced, 'deleted row')} to which other rows refer"
            notices.report(UNAPPLIED_DELETES.attach(problem, "the first run after those are gone removes them"))

    async def _delete_own_rows(self, sets: "KeySets", missing: "Spill") -> KeptRows:
        sink = require_capability(self._sink, DeletesByKey)
        run = self._info.build_sink_context(self._index)
        kept = KeptRows()
        for keys in sets.list_chunks(missing):
            kept = kept.add(await sink.delete_keys(self._copy, run, self._add_scope(keys)))
        return kept

    async def _has_other_writer(self) -> bool:
        sink = require_capability(self._sink, TracksNewestRows)
        return (await sink.check_rows(self._copy.task, self._info.job.generation)).has_other_writer

    async def _offer_unknown_rows(self, sets: "KeySets", missing: "Spill", kept: KeptRows) -> KeptRows:
        """Warn of the `kept` rows that no job has written, or delete them if that is confirmed. Returns what stays.

        Somebody may have inserted them by hand, or a restore may have brought them back. The two look alike, because
        the sink forgets the key of a deleted row.
        """
        sink = require_capability(self._sink, DeletesByKey)
        left = sets.create_set()
        for keys in sets.list_chunks(missing):
            await sets.add_batches(left, sink.read_keys(self._copy, self._add_scope(keys)), is_source=False)

        # The id stands for these very rows, so a dismissal that is left in a script deletes no others.
        checksum = sum(zlib.crc32(repr(key).encode()) for keys in sets.list_chunks(left) for key in keys)
        name = build_dismissal_id([self._place, self._info.job.target, checksum])
        if name not in list_dismissed(self._info):
            reason = "somebody else has added them, or a restore has brought them back"
            self._report_held_rows(PLAIN_WARNING, format_count(kept.foreign, "row"), reason, [name])
            return kept

        await sink.adopt_rows(self._copy)
        kept = await self._delete_own_rows(sets, left)
        if kept.foreign:  # a job that is gone has written them last
            self._warn_of_foreign_rows(kept.foreign)
        return kept

    async def _store_provenance(self, provenance: Provenance) -> None:
        if provenance == self._provenance:
            return
        self._plugins.provenances[self._index] = self._provenance = provenance

        job = self._info.job
        sink = require_capability(self._sink, Verifiable)
        identity = decode_identity((await sink.read_history(self._copy.task)).identity)
        own_run = "" if job.mode == "full" else job.sink_run
        if identity and identity.run == own_run:  # a newer run may have doubts of its own
            await sink.write_identity(self._copy.task, encode_identity(replace(identity, provenance=provenance)))

    def _warn_of_foreign_rows(self, count: int) -> None:
        """Warn that rows are not deleted because another job may have written them.

        Jobs that share a table on purpose have such rows in every run, so the warning can be turned off.
        """
        name = build_dismissal_id("foreign rows")
        if name not in list_dismissed(self._info):
            self._plugins.notices.report(
                as_warning(
                    f"{self._place} keeps {format_count(count, 'row')} that the source lacks, because another job may "
                    f"have written them; if that is intended, {SetOption('expect.dismiss', name)}"
                )
            )

    def _report_doubts(self, rows: str = "the rows") -> None:
        doubts = self._provenance.doubts
        if HISTORY_ID in doubts.values():  # a reload asks only if it finds this warning, which no dismissal may hide
            history = Notice(HISTORY_NOTICE, self._info.stream_name)
            self._plugins.notices.report(history.attach(f"{self._place} may hold a history of deleted rows"))
        reason = "; also, ".join(map(self._explain_doubt, doubts))
        self._report_held_rows(UNAPPLIED_DELETES, rows, reason, list(doubts.values()))

    def _explain_doubt(self, doubt: Doubt) -> str:
        hold = self._provenance.hold
        if doubt != "emptied" or hold is None or hold.missing == hold.stored:
            return _REASONS[doubt]
        reason = f"a run missed {100 * hold.missing // hold.stored}% of the rows"
        if len(self._provenance.doubts) > 1:  # a longer text would be cut off before its remedy
            return reason
        return f"{reason}, which reaches expect.hold_deletes_percent, so the source may be incomplete"

    def _report_held_rows(self, notice: Notice, rows: str, reason: str, names: list[str]) -> None:
        names = [*(name for name in list_dismissed(self._info) if name in DISMISSIBLE), *names]  # these must stay
        dismiss = SetOption("expect.dismiss", names[0] if len(names) == 1 else names)
        problem = f"despite on_delete, {self._place} keeps {rows} that the source lacks: {reason}"
        self._plugins.notices.report(notice.attach(problem, ("to remove them, ", dismiss, " once")))
