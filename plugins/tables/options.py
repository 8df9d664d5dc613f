"""The options that the sinks `clickhouse` and `sqlalchemy` share."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from collect_node.plugin import InvalidOption, about, types
from collect_node.plugin.options import OptionProblem, PluginUsage, report_ignored

TableName = Annotated[
    str,
    about(
        "The table. It is created if it is missing. `{stream}` stands for the name of the stream.",
        "orders",
        "shop_{stream}",
        min_length=1,
    ),
]
ColumnTypes = Annotated[
    dict[str, str],
    about("The [types](../types.md) of new columns. By default they follow the source.", {"price": "decimal(10,2)"}),
]
OnDelete = Annotated[
    Literal["delete"] | None,
    about(
        "With `upsert`: `delete` lets a full run remove the rows that the source no longer has. A mirror always "
        "removes deleted rows.",
        "delete",
    ),
]


def check_table_options(table: str, words: Mapping[str, str], internal_prefix: str) -> None:
    """Raise InvalidOption for the options `table` and `types`."""
    if table.startswith(internal_prefix) or not table.isprintable():
        raise InvalidOption("table", "is not a valid name", allowed=f"a name without the prefix {internal_prefix}")
    for word in words.values():
        try:
            types.parse_type(word)
        except ValueError:
            raise InvalidOption("types", f"has no type {word!r}", allowed=types.TYPE_WORDS) from None


def find_ignored_deletes(on_delete: OnDelete, usage: PluginUsage) -> Iterator[OptionProblem]:
    if on_delete and usage.mode != "upsert":
        yield report_ignored("on_delete", 'unless the mode of the sink is "upsert"', "give the sink a key")
