"""The stages of a source that follows the log of a database."""

from msgspec.structs import replace

from collect_node._plugin.errors import SHARED_CODES
from collect_node.plugin import Batch, Checkpoint, CollectContext, Permanent, TableError
from node.core.protocol.jobs import NO_STEP, JobStep
from node.execution.checks.shared_names import bind_shared_names
from node.execution.pipeline.owner_names import insert_owner_name
from node.execution.pipeline.stage import Stage
from node.execution.stages.mirror_counts import MirrorCounts
from plugins.changes.stops import StopsTables, TableStops


class SharedNamesStage(Stage):
    """The stage that checks the field and table names which a change stream gives for several tables.

    Other runs do not need it, because they check these names while they are planned.
    """

    _is_binding = False

    def name_step(self) -> JobStep:
        return self.source.step if self._is_binding else NO_STEP

    async def open(self) -> None:
        self._is_binding = True
        await bind_shared_names(self.plugins)
        self._is_binding = False


class MirrorStage(Stage):
    """The stage that lets the source count and alter the tables of a mirror."""

    _counts: MirrorCounts | None = None

    def prepare_source(self, context: CollectContext) -> CollectContext:
        if not context.changes.mirrors:
            return context
        from node.execution.stages.mirror_alterations import MirrorAlterations  # other copies start faster without it

        self._counts = MirrorCounts(self.plugins, lambda: self.progress.letters.count)
        editor = MirrorAlterations(self.plugins, self.sinks, self.control)
        return replace(context, changes=replace(context.changes, counter=self._counts, editor=editor))

    async def apply(self, batch: Batch) -> Batch:
        if self._counts is not None:
            self._counts.record_batch(batch)
        return batch

    def on_commit(self, checkpoint: Checkpoint | None) -> None:
        if self._counts is not None and checkpoint is None:
            self._counts.record_flush()


class TableStopsStage(Stage):
    """The stage that restarts a change stream from its last commit, without the table that has caused an error.

    The other tables then continue. See `plugins.changes.stops`.
    """

    _stops: TableStops | None = None

    def prepare_source(self, context: CollectContext) -> CollectContext:
        if isinstance(self.source.plugin, StopsTables):
            self.source.plugin.stops = self._stops = self._stops or self._create_stops(mirrors=context.changes.mirrors)
        return context

    def on_commit(self, checkpoint: Checkpoint | None) -> None:
        if self._stops is not None and checkpoint is not None:
            self._stops.add_delivery_faults(self.sinks.list_stopped_tables())

    async def recover(self, error: Permanent) -> bool:
        """Stop the table that has caused an error, and return True for a new attempt. False: the job must fail.

        If a commit that made several loaded tables visible has failed, the next attempt commits them one by one to find
        it.
        """
        stops = self._stops
        source = self.plugins.info.spec.source
        if stops is None or (source.get("temporary_slot") and source.get("initial_snapshot") is False):
            return False  # a new temporary replication slot begins after the changes that were rolled back

        if not isinstance(error, TableError):
            # The error names no table. If the commit made several loads visible, swapping them singly may find it.
            if stops.swaps_singly or error.code in SHARED_CODES or not self.sinks.swaps_several_tables:
                return False
            stops.swaps_singly = True
            return True

        if not stops.may_stop(error.table):
            return False
        await insert_owner_name(self.plugins, error)
        stops.add_fault(error, mask=self.plugins.notices.mask_text)
        return True

    def _create_stops(self, *, mirrors: bool) -> TableStops:
        """Create the record of stopped tables. Failed loads are retried only for a mirror without `temporary_slot`.

        A retry would repeat rows in a sink that appends changes, and would repeat all loads with a temporary
        replication slot.
        """
        return TableStops(retries=mirrors and not self.plugins.info.spec.source.get("temporary_slot"))
