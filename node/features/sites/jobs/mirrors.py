"""Counts the rows that one site has in the mirrors of the main mesh; see `node.execution.stages.mirror_counts`.

A site cannot read the sink, so the receiver counts. The counts are part of the `Head`, which each commit stores.
"""

from collections.abc import Callable, Collection

from collect_node._plugin.changes import TableState
from collect_node._plugin.outcomes import LOST_ROWS
from collect_node.plugin import Batch, blame_table
from node.execution.host.plugins import JobPlugins
from node.execution.remote.deliveries import Head
from node.execution.stages.mirror_counts import MirrorCounts
from plugins.shared.tables.scopes import build_lost_rows_error

CHECK_SECONDS = 10.0
CHECK_SECONDS_PER_TABLE = 0.1
"""The time between two checks for emptied mirrors is the sum of both. A table takes a few milliseconds."""


class SiteMirrors:
    """The mirrors of one run. Each method takes the head of the last commit, and changes it for the next one."""

    def __init__(self, plugins: JobPlugins, count_letters: Callable[[], int], selects: Callable[[str], bool]) -> None:
        self._plugins = plugins
        self._selects = selects
        self.counts = MirrorCounts(plugins, count_letters)
        self._swapped: set[str] = set()

    async def check_copies(self, head: Head, stopped: Collection[str]) -> None:
        """Look for mirrors that somebody has emptied, if a check is due.

        Raises TableError for such a mirror, so that the site loads it again. If the sink keeps deleted rows, that
        would hold up all tables until the user agrees, so there is only a warning.
        """
        now = self._plugins.process_host.clock()
        if 0 <= now - head.checked_at < CHECK_SECONDS + CHECK_SECONDS_PER_TABLE * len(head.mirrors):
            return
        head.checked_at = now
        head.mirrors = {name: state for name, state in head.mirrors.items() if self._selects(name)}
        await self.counts.count_new_copies(head.mirrors, is_loaded=False)
        followed = [name for name, state in head.mirrors.items() if not (state.load or name in stopped)]
        for name in await self.counts.find_emptied_copies(head.mirrors, followed):
            if self.counts.deletes_rows:
                with blame_table(name):
                    raise build_lost_rows_error(name, "site", self._plugins.info.suggest_rerun())
            head.mirrors[name].min_rows = 0
            stream = name if self._plugins.binder.has_several_streams else ""
            refresh = self._plugins.info.suggest_rerun().narrow(stream, at_site=True)
            self._plugins.notices.report(LOST_ROWS.attach(str(build_lost_rows_error(name, "site", refresh))))

    async def record_batch(self, head: Head, batch: Batch) -> None:
        """Note a batch before it is written. Raises TableError if it deletes rows that somebody else has added."""
        step = batch.change
        if step is None:
            return
        for name in step.dropped:
            head.mirrors.pop(name, None)
        if not (batch.records or step.action):
            return

        state = head.mirrors.setdefault(batch.stream, TableState())
        # `step.load` is the id of the hidden table that a load fills, or "" for a change of the visible mirror. The
        # action "begin" starts a load, and "swap" makes it visible.
        state.live = state.live or not step.load
        state.load = step.load or state.load
        if step.action == "swap":
            self._swapped.add(batch.stream)
        if step.action in ("begin", "swap"):
            await self.counts.explain_added_rows(head.mirrors, batch.stream)
        elif step.action == "truncate" and not step.load:
            await self.counts.explain_added_rows(head.mirrors, batch.stream, truncates=True)
        self.counts.record_batch(batch)

    @property
    def has_swaps(self) -> bool:
        """Whether the next commit makes a load visible. It must not wait for later changes."""
        return bool(self._swapped)

    def prepare_commit(self, head: Head) -> None:
        self.counts.update_counts(head.mirrors)
        for name in self._swapped:
            head.mirrors[name] = TableState(live=True)
            head.mirrors[name].forget_counts()

    async def count_loaded_copies(self, head: Head) -> None:
        """Count the mirrors that the last commit has replaced."""
        loaded = {name: head.mirrors[name] for name in self._swapped}
        self._swapped = set()
        await self.counts.count_new_copies(loaded, is_loaded=True)
        await self.counts.find_emptied_copies(loaded, [name for name, state in loaded.items() if not state.count])
