"""A bookmark in MongoDB is stored before the documents of its run are merged."""

import pytest

from collect_node._plugin.data import Bookmark
from collect_node.plugin import Batch, CollectError
from collect_node.plugin.table_suite import SinkDriver
from tests.plugins.shared.tables.stores import MongoStore


@pytest.mark.core
async def test_the_next_run_completes_a_merge_that_has_failed(mongodb: str) -> None:
    driver = SinkDriver(store := MongoStore(mongodb))
    first = driver.begin_run("append")
    await driver.write_shard(first, [Batch("items", [{"id": 1, "v": 1}, {"id": 2, "v": 1}], None, None)])
    with store.open_collection("items") as collection:
        index = collection.create_index("v", unique=True)
        with pytest.raises(CollectError):
            await driver.publish_run(first, Bookmark(source="s", run=first.run, generation=0, after="", state=""))
        collection.drop_index(index)
    second = driver.begin_run("append")
    await driver.write_shard(second, [Batch("items", [{"id": 3, "v": 1}], None, None)])
    await driver.publish_run(second, Bookmark(source="s", run=second.run, generation=0, after=first.run, state=""))
    assert sorted(row["id"] for row in store.read_table("items")) == [1, 2, 3]
