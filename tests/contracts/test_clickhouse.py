"""The contract and the types of the ClickHouse source, on the engine. `make connectors` has those of the sink."""

import datetime as dt
import uuid
from decimal import Decimal

import msgspec
import pytest

from collect_node.plugin import (
    CollectContext,
    CollectRequest,
    Permanent,
    ShardPlan,
)
from collect_node.plugin.testing import check_failure, check_source, make_context
from plugins.clickhouse.source import ClickHouseSource
from tests.connectors.clickhouse import read_with_source
from tests.connectors.clickhouse_server import Database
from tests.connectors.clickhouse_server import db as db  # noqa: PLC0414 -- a fixture
from tests.connectors.clickhouse_server import port as port  # noqa: PLC0414 -- a fixture

pytestmark = pytest.mark.core


async def test_the_source_meets_the_contract(db: Database) -> None:
    db.execute(
        "CREATE TABLE t ENGINE = MergeTree ORDER BY a AS SELECT number % 2 AS a, number % 5 AS b FROM numbers(12)"
    )
    options = ClickHouseSource.Options(url=db.url, table="t")
    await check_source(ClickHouseSource, options, expected=db.read_table(), sizes=(5, 1000))
    for change, text in (({"table": "tt"}, "did you mean t"), ({"password": "wrong"}, "refused the login")):
        assert text in str(await check_failure(ClickHouseSource, msgspec.structs.replace(options, **change)))
    source, resume = ClickHouseSource(), (await read_with_source(db))[-1].end
    db.execute("INSERT INTO t SELECT 0, 9")
    await source.initialize(make_context(options))
    context = CollectContext(request=CollectRequest(task="a", run="1"), shard=ShardPlan(key="0"), resume=resume)
    with pytest.raises(Permanent, match="has changed"):
        await anext(source.collect(context))
    await source.shutdown()


async def test_the_source_reads_the_types_of_clickhouse(db: Database) -> None:
    moment, key = dt.datetime(2024, 1, 31, 9, tzinfo=dt.UTC), uuid.uuid4()
    columns = {
        "DateTime('Europe/Berlin')": ("'2024-01-31 10:00:00'", moment), "Date": ("'2024-01-31'", moment.date()),
        "DateTime64(2, 'UTC')": ("'2024-01-31 09:00:00'", moment), "UUID": (f"'{key}'", key),
        "Nullable(UUID)": ("NULL", None), "Enum('a' = 5)": ("'a'", "a"), "IPv4": ("'10.0.0.1'", "10.0.0.1"),
        "UInt256": (f"'{2**200}'", str(2**200)), "FixedString(2)": ("'a'", b"a\0"),
        "Decimal(9, 2)": ("1.5", Decimal("1.5")),
        "LowCardinality(Nullable(String))": ("'x'", "x"), "Array(Array(Nullable(Int8)))": ("[[1, NULL]]", [[1, None]]),
        "Map(String, Float64)": ("map('a', 0.5)", [("a", 0.5)]), "Tuple(Int8, String)": ("(1, 'a')", "(1,'a')"),
        "Array(Date)": ("['2024-01-31']", "['2024-01-31']"), "JSON": ("'{\"a\":\"b\"}'", '{"a":"b"}'),
        "Variant(Int8, String)": ("NULL", None), "Dynamic": ("NULL", None),
    }  # fmt: skip
    values = [f"CAST({value} AS {native}) AS c{at}" for at, (native, (value, _)) in enumerate(columns.items())]
    db.execute(f"CREATE TABLE t ENGINE = MergeTree ORDER BY () AS SELECT {', '.join(values)}")
    assert [*(await read_with_source(db))[0].records[0].values()] == [value for _, value in columns.values()]
    db.execute("CREATE VIEW v AS SELECT unhex('ff') AS raw")
    with pytest.raises(Permanent, match="not valid text"):
        await read_with_source(db, "v")
    db.execute("CREATE VIEW late AS SELECT toDateTime64('2299-01-01 00:00:00', 7) AS at")
    with pytest.raises(Permanent, match="column 'at' needs nanoseconds"):
        await read_with_source(db, "late")
