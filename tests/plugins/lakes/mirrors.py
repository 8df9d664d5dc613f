"""Sends a stream of changes to the tables of a lake."""

from typing import Any

from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import Batch, Checkpoint, Record, Schema, SinkContext, build_schema
from collect_node.plugin.testing import TASK_ID
from plugins.changes.batches import build_record_schema
from plugins.lakes.sink import LakeSink
from tests.plugins.lakes.formats import Lake


class Mirror:
    """Sends changes to the tables `keyed` and `plain`, of which only the first has a key."""

    def __init__(self, lake: Lake, on_delete: str, **options: Any) -> None:
        self._lake, self._options = lake, {"on_delete": on_delete, "compact_files": 4, **options}
        self.position: int | None = None

    async def create_sink(self) -> LakeSink[Any]:
        async def create_sink(name: str) -> LakeSink[Any]:
            return await self._lake.create_sink(name, **self._options)

        sink = await self._lake.kind.sink.create_change_sink(create_sink, is_shared=False)
        assert sink is not None
        return sink

    async def open(self) -> LakeSink[Any]:
        sink = await self.create_sink()
        context = SinkContext(task=TASK_ID, run="run", shard="0", mode="upsert", changes=True)
        self.sink, self.position = sink, (await sink.open(context)).position
        return sink

    async def write(self, table: str, *records: Record, **step: Any) -> None:
        key = ("id",) if table == "keyed" else ()
        schema = build_schema(key, id="int64", v="text", _change="text", _changed_at="timestamp")
        if "action" in step:
            schema = build_record_schema(Schema(), mirrors=True)
        await self.sink.write(Batch(table, [*records], None, None, schema=schema, change=ChangeStep(**step)))

    async def commit(self) -> None:
        await self.sink.commit(self.position, Checkpoint(to := (self.position or 0) + 1))
        self.position = to

    def read_live(self, table: str) -> list[tuple[int, str]]:
        return sorted((at["id"], at["v"]) for at in self._lake.read_rows(table) if at.get("_change") != "delete")
