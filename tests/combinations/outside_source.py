"""A source of another package, which declares its primary key only in the schema of its batches."""

import json
from collections.abc import Iterator
from pathlib import Path

from collect_node.plugin import Batch, CollectContext, Permanent, PluginOptions, Source, build_schema
from plugins.catalog.entry_points import read_all_entry_points
from plugins.catalog.registry import Registry

_create_registry = Registry.from_entry_points
"""The tests replace that method by `build_registry`."""


class FileOptions(PluginOptions):
    file: str


class OutsideSource(Source[FileOptions]):
    """The records of a JSON file that have changed since the last run."""

    modes = frozenset({"full", "incremental"})

    def collect(self, context: CollectContext) -> Iterator[Batch]:
        file = Path(self.options.file)
        if not file.exists():
            raise Permanent(f"{file.name} is missing")

        since = context.request.since
        records = json.loads(file.read_text())
        if since is not None and since.value is not None:
            lowest = since.value if since.inclusive else since.value + 1
            records = [record for record in records if record.get("version", lowest) >= lowest]
        if records and context.resume is None:
            yield Batch("", records, None, 1, schema=build_schema(("id",), id="int64"))


def build_registry() -> Registry:
    registry = _create_registry(read_all_entry_points())
    registry.add("source", "outside", OutsideSource)
    return registry
