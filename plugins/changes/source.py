"""The base class of the sources that follow the log of a database."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from collect_node._plugin.base import OptionsT
from collect_node._plugin.changes import CHANGE, ChangeStep
from collect_node._plugin.copies import RowSelection
from collect_node.plugin import Batch, CollectContext
from plugins.changes.batches import build_record_schema
from plugins.changes.follower import LogFollower
from plugins.changes.log import LogSource


class ChangeSource(LogSource[OptionsT]):
    """Follows the log of a database for many tables. A subclass implements the methods of `LogSource`."""

    reads_tables = True
    _follower: LogFollower | None = None

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the rows of the tables that need a load, and the changes of all, until the log is idle."""
        self._follower = None  # that of an earlier attempt must not ask for a commit meanwhile
        self._follower = await LogFollower.open_log(self, context)
        async with contextlib.aclosing(self._follower.read_batches()) as batches:
            async for batch in batches:
                yield batch

    async def preview_table(self, table: str, context: CollectContext) -> AsyncIterator[Batch]:
        page = await self.read_page(table, self.whole_table, context)
        records = [{**record, CHANGE: "read"} for record in page.records]
        schema = build_record_schema(page.schema, mirrors=context.changes.mirrors)
        label = self.options.stream or table  # type: ignore[attr-defined]  # see LogSource
        step = ChangeStep(is_page=True)
        yield Batch(label, records, None, None, schema=schema, rejected=page.rejected, change=step)

    async def read_rows(
        self, stream: str, selection: RowSelection, context: CollectContext
    ) -> AsyncGenerator[Batch, None]:
        del selection  # the caller selects the rows again
        part = self.whole_table
        label = self.options.stream or stream  # type: ignore[attr-defined]  # see LogSource
        while part is not None:
            page = await self.read_page(stream, part, context)
            yield Batch(label, page.records, None, None, schema=page.schema, rejected=page.rejected)
            part = page.rest

    @property
    def needs_commit(self) -> bool:
        return self._follower is not None and self._follower.needs_commit
