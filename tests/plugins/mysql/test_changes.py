"""The changes of a table, from the binary log of a real server."""

import pytest

from collect_node.plugin import Permanent
from plugins.mysql.changes import MysqlChanges
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.databases import ScratchDatabase, mysql
from tests.plugins.mysql.change_records import read_changes, strip_change_times

__all__ = ["mysql"]


async def test_each_run_goes_on_where_the_last_one_ended(mysql: ScratchDatabase) -> None:
    mysql.run(
        "CREATE TABLE t (id int PRIMARY KEY, v varchar(9))",
        "INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'c')",
    )
    first = await read_changes(mysql)
    assert strip_change_times(first) == [
        {"id": id_, "v": v, "_change": "read"} for id_, v in ((1, "a"), (2, "b"), (3, "c"))
    ]
    mysql.run(
        "UPDATE t SET v = 'x' WHERE id = 1",
        "UPDATE t SET v = 'y' WHERE id = 1",
        "DELETE FROM t WHERE id = 2",
        "UPDATE t SET id = 5 WHERE id = 3",
        "INSERT INTO t VALUES (4, 'd')",
    )
    second = await read_changes(mysql, first[-1].end)
    assert [tuple(record.values()) for record in strip_change_times(second)] == [
        (1, "x", "update"),
        (1, "y", "update"),
        (2, "b", "delete"),
        (3, "c", "delete"),
        (5, "c", "insert"),
        (4, "d", "insert"),
    ]
    assert strip_change_times(await read_changes(mysql, second[-1].end)) == []
    mysql.run("TRUNCATE TABLE t")
    assert strip_change_times(await read_changes(mysql, second[-1].end)) == [{"_change": "truncate"}]


async def test_a_shard_resumes_within_a_transaction(mysql: ScratchDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.changes.reader.WINDOW_EVENTS", 400)
    monkeypatch.setattr("plugins.mysql.changes.EVENTS_PER_READ", 400)
    mysql.run("CREATE TABLE t (id int PRIMARY KEY, v longtext)")
    begin = (await read_changes(mysql, initial_snapshot=False))[-1].end
    mysql.run("INSERT INTO t SELECT seq, repeat('x', 100) FROM seq_1_to_3500")
    batches = await read_changes(mysql, begin)
    assert [record["id"] for record in strip_change_times(batches)] == [*range(1, 3501)]
    assert len([batch for batch in batches if batch.records]) > 2
    within = next(index for index, batch in enumerate(batches) if "delivered" in batch.end)
    rest = await read_changes(mysql, begin, resume=batches[within].end)
    assert rest[0].start == batches[within].end
    assert strip_change_times(rest) == strip_change_times(batches[within:])


async def test_a_run_reads_past_the_changes_of_other_tables(mysql: ScratchDatabase) -> None:
    mysql.run("CREATE TABLE t (id int PRIMARY KEY)")
    begin = (await read_changes(mysql, initial_snapshot=False))[-1].end
    mysql.run("CREATE TABLE other (id int)", "INSERT INTO t VALUES (1)", "FLUSH BINARY LOGS")
    assert strip_change_times(await read_changes(mysql, begin)) == [{"id": 1, "_change": "insert"}]


async def test_keys_are_those_of_the_table(mysql: ScratchDatabase) -> None:
    """The log leaves out zeros at the end of bytes, and the driver knows local times only."""
    mysql.run(
        "CREATE TABLE t (id binary(4), day date, at datetime(3), n bigint unsigned, v int, "
        "PRIMARY KEY (id, day, at, n))"
    )
    begin = (await read_changes(mysql, initial_snapshot=False))[-1].end
    mysql.run("INSERT INTO t VALUES (x'01020000', '2024-01-05', '2024-03-31 02:30:00.120', 18446744073709551615, 1)")
    key = {"id": "AQIAAA==", "day": "2024-01-05", "at": "2024-03-31T02:30:00.12", "n": 2**64 - 1}
    batches = await read_changes(mysql, begin)
    assert strip_change_times(batches) == [{**key, "v": 1, "_change": "insert"}]
    mysql.run("DELETE FROM t")
    assert strip_change_times(await read_changes(mysql, batches[-1].end)) == [{**key, "v": 1, "_change": "delete"}]


async def test_a_load_resumes_at_each_checkpoint(mysql: ScratchDatabase) -> None:
    mysql.run("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t SELECT seq FROM seq_1_to_2500")
    batches = await read_changes(mysql)
    for index in [index for index, batch in enumerate(batches) if "log" in batch.end]:
        resumed = [*batches[:index], *await read_changes(mysql, resume=batches[index].end)]
        assert sorted(record["id"] for record in strip_change_times(resumed)) == [*range(1, 2501)]


async def test_what_cannot_be_followed_is_refused(mysql: ScratchDatabase) -> None:
    mysql.run("CREATE TABLE t (id int) ENGINE = MyISAM")
    with pytest.raises(Permanent, match=r"it has no key; run `ALTER TABLE .* ADD PRIMARY KEY"):
        await read_changes(mysql)
    mysql.run("DROP TABLE t", "CREATE TABLE t (id int PRIMARY KEY)", "SET GLOBAL binlog_format = MIXED")
    try:
        with pytest.raises(Permanent, match=r"binlog_format = MIXED\); set binlog_format = ROW on the server"):
            await read_changes(mysql)
    finally:
        mysql.run("SET GLOBAL binlog_format = ROW")
    position = (await read_changes(mysql))[-1].end
    with pytest.raises(Permanent, match="the server no longer has the changes since the last run"):
        await read_changes(mysql, {**position, "log": {**position["log"], "file": "binlog.000999"}})
    with pytest.raises(OptionErrors, match="url: must name a database of MySQL or MariaDB"):
        decode_options(MysqlChanges.Options, {"url": "postgresql://u@h/d", "table": "t"})
