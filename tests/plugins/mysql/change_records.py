"""Reads the changes of the table `t` from the binary log."""

from typing import Any

from collect_node.plugin import Batch, CollectContext, Record, ShardPlan, Since
from collect_node.plugin.testing import make_context
from plugins.mysql.changes import MysqlChanges
from tests.plugins.databases import ScratchDatabase
from tests.plugins.sample_data import make_request

UNTIMED = ("read", "truncate", "reload")


async def read_changes(base: ScratchDatabase, since: Any = None, resume: Any = None, **options: Any) -> list[Batch]:
    source, request = MysqlChanges(), make_request(mode="incremental", since=Since("", since))
    await source.initialize(make_context(MysqlChanges.Options(url=base.url, table="t", idle_timeout=1e-9, **options)))
    context = CollectContext(request=request, shard=ShardPlan(key="0"), resume=resume, batch_records=1000)
    try:
        await source.plan(request)
        return [batch async for batch in source.collect(context)]
    finally:
        await source.shutdown()


def strip_change_times(batches: list[Batch]) -> list[Record]:
    """The records without their table, their number and the time of the change, which must be there."""
    records = [record for batch in batches for record in batch.records]
    records = [{name: at[name] for name in at if name not in ("_table", "_sequence")} for at in records]
    assert all((record.pop("_changed_at", None) is None) == (record["_change"] in UNTIMED) for record in records)
    return records
