"""The changes of a table, from the binary log of a real server."""

from typing import Any

import pytest

from collect_node.plugin import Batch, CollectContext, Permanent, Record, ShardPlan, Since
from collect_node.plugin.testing import check_source, make_context
from plugins.option_decoding import OptionErrors, decode_options
from plugins.sql.changes import MysqlChanges
from tests.plugins.databases import Base, mysql
from tests.plugins.sample_data import full

__all__ = ["mysql"]


async def changes(base: Base, since: Any = None, resume: Any = None, **options: Any) -> list[Batch]:
    collector, request = MysqlChanges(), full(mode="incremental", since=Since("", since))
    await collector.initialize(
        make_context(MysqlChanges.Options(url=base.url, table="t", idle_timeout=1e-9, **options))
    )
    context = CollectContext(request=request, shard=ShardPlan(key="0"), resume=resume, batch_records=1000)
    try:
        await collector.plan(request)
        return [batch async for batch in collector.collect(context)]
    finally:
        await collector.shutdown()


def told(batches: list[Batch]) -> list[Record]:
    """The records without the time of the change, which must be there."""
    records = [record for batch in batches for record in batch.records]
    assert all((record.pop("_changed_at", None) is None) == (record["_change"] == "read") for record in records)
    return records


async def test_each_run_goes_on_where_the_last_one_ended(mysql: Base) -> None:
    mysql.run(
        "CREATE TABLE t (id int PRIMARY KEY, v varchar(9))",
        "INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'c')",
    )
    first = await changes(mysql)
    assert told(first) == [{"id": id_, "v": v, "_change": "read"} for id_, v in ((1, "a"), (2, "b"), (3, "c"))]
    mysql.run(
        "UPDATE t SET v = 'x' WHERE id = 1",
        "UPDATE t SET v = 'y' WHERE id = 1",
        "DELETE FROM t WHERE id = 2",
        "UPDATE t SET id = 5 WHERE id = 3",
        "INSERT INTO t VALUES (4, 'd')",
    )
    second = await changes(mysql, first[-1].end)
    assert sorted(told(second), key=lambda record: int(record["id"])) == [
        {"id": 1, "v": "y", "_change": "update"},
        {"id": 2, "_change": "delete"},
        {"id": 3, "_change": "delete"},
        {"id": 4, "v": "d", "_change": "insert"},
        {"id": 5, "v": "c", "_change": "update"},
    ]
    assert told(await changes(mysql, second[-1].end)) == []
    mysql.run("TRUNCATE TABLE t")
    with pytest.raises(Permanent, match="the table t was emptied with TRUNCATE"):
        await changes(mysql, second[-1].end)


async def test_a_shard_resumes_within_a_transaction(mysql: Base) -> None:
    mysql.run("CREATE TABLE t (id int PRIMARY KEY, v longtext)")
    begin = (await changes(mysql, initial_snapshot=False))[-1].end
    mysql.run("INSERT INTO t SELECT seq, repeat('x', 100) FROM seq_1_to_3500")
    batches = await changes(mysql, begin)
    assert [record["id"] for record in told(batches)] == [*range(1, 3501)]
    assert len([batch for batch in batches if batch.records]) > 2
    rest = await changes(mysql, begin, resume=batches[1].end)
    assert rest[0].start == batches[1].end
    assert told(rest) == [record for batch in batches[2:] for record in batch.records]


async def test_a_run_reads_past_the_changes_of_other_tables(mysql: Base, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.sql.binlog.PAUSE", 0)
    mysql.run("CREATE TABLE t (id int PRIMARY KEY)")
    begin = (await changes(mysql, initial_snapshot=False))[-1].end
    mysql.run("CREATE TABLE other (id int)", "INSERT INTO t VALUES (1)", "FLUSH BINARY LOGS")
    assert told(await changes(mysql, begin)) == [{"id": 1, "_change": "insert"}]


async def test_keys_are_those_of_the_table(mysql: Base) -> None:
    """The log leaves out zeros at the end of bytes, and the driver knows local times only."""
    mysql.run(
        "CREATE TABLE t (id binary(4), day date, at datetime(3), n bigint unsigned, v int, "
        "PRIMARY KEY (id, day, at, n))"
    )
    begin = (await changes(mysql, initial_snapshot=False))[-1].end
    mysql.run("INSERT INTO t VALUES (x'01020000', '2024-01-05', '2024-03-31 02:30:00.120', 18446744073709551615, 1)")
    key = {"id": "AQIAAA==", "day": "2024-01-05", "at": "2024-03-31T02:30:00.12", "n": 2**64 - 1}
    found = await changes(mysql, begin)
    assert told(found) == [{**key, "v": 1, "_change": "insert"}]
    mysql.run("DELETE FROM t")
    assert told(await changes(mysql, found[-1].end)) == [{**key, "_change": "delete"}]


async def test_the_contract(mysql: Base) -> None:
    mysql.run("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t SELECT seq FROM seq_1_to_20")
    await check_source(
        MysqlChanges,
        MysqlChanges.Options(url=mysql.url, table="t", idle_timeout=0.1),
        request=full(mode="incremental", since=Since("")),
        expected=[{"id": number, "_change": "read"} for number in range(1, 21)],
        sizes=(15,),
    )


async def test_what_cannot_be_followed_is_refused(mysql: Base) -> None:
    mysql.run("CREATE TABLE t (id timestamp PRIMARY KEY)")
    with pytest.raises(Permanent, match="changes cannot be followed by the key id, which holds timestamp values"):
        await changes(mysql)
    mysql.run("DROP TABLE t", "CREATE TABLE t (id int PRIMARY KEY)", "SET GLOBAL binlog_format = MIXED")
    try:
        with pytest.raises(Permanent, match=r"binlog_format = MIXED\); set binlog_format = ROW on the server"):
            await changes(mysql)
    finally:
        mysql.run("SET GLOBAL binlog_format = ROW")
    with pytest.raises(Permanent, match="the server no longer has the changes since the last run"):
        await changes(mysql, {"file": "binlog.000999", "at": 4})
    with pytest.raises(OptionErrors, match="url: must name a database of MySQL or MariaDB"):
        decode_options(MysqlChanges.Options, {"url": "postgresql://u@h/d", "table": "t"})
