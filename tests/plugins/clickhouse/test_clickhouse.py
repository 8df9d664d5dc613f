"""What the ClickHouse plugins do without a server. `make connectors` tests them against the engine."""

import pytest
from hypothesis import given
from msgspec.structs import replace

from collect_node.plugin import Field, InvalidOption, Permanent, Retryable, Type, build_schema
from collect_node.plugin.testing import make_context
from node.spec.addresses import build_sink, build_source
from plugins.clickhouse.columns import choose_field, format_column, format_type, merge_columns, parse_native_type
from plugins.clickhouse.sink import ClickHouseSink
from plugins.shared.network.net import NetworkRules
from tests.plugins.generated_types import TYPES
from tests.support.ports import reserve_ports


@pytest.mark.costly
@given(TYPES)
def test_a_column_tells_its_type(kind: Type) -> None:
    column = choose_field(Field("c", kind))
    assert choose_field(column) == column
    assert parse_native_type(format_type(column.type)) == column.type or f": {column.type}'" in format_column(column)


def test_merged_columns_hold_both_tables() -> None:
    first, second = build_schema(("a", "b"), a="int8", b="date"), build_schema(("a",), a="uint8", c="text")
    assert merge_columns(first.fields, second.fields) == [*build_schema(("a",), a="int16", b="date", c="text").fields]
    with pytest.raises(Retryable, match="'b' is date in one shard and text in another"):
        merge_columns(first.fields, build_schema(b="text").fields)


def test_a_url_chooses_the_plugin() -> None:
    assert build_source("clickhouse://h/db")["plugin"] == build_sink("clickhouses://h/db")["plugin"] == "clickhouse"


@pytest.mark.parametrize("url", ["clickhouse://h", "clickhouse://u:pw@h/db", "clickhouse://h/db?ca_cert=/etc/x"])
def test_an_invalid_url_is_refused(url: str) -> None:
    with pytest.raises(InvalidOption):
        ClickHouseSink.Options(url=url, table="t")


@pytest.mark.costly
async def test_a_forbidden_and_a_silent_server_are_explained() -> None:
    context = make_context(ClickHouseSink.Options(url=f"clickhouse://127.0.0.1:{reserve_ports(1)}/db", table="t"))
    for allow, error, text in (([], Permanent, "loopback"), (["127.0.0.1"], Retryable, "HTTP port")):
        await (sink := ClickHouseSink()).initialize(replace(context, network=NetworkRules(allow)))
        with pytest.raises(error, match=text):
            await sink.read_history("t")
        await sink.shutdown()
