"""Plugins that do nothing. Their options have every form that the checks know."""

from typing import Any, Literal

import msgspec

from collect_node._plugin.options import Secret
from collect_node.plugin import PluginOptions, Sink, Source, Transform
from node.spec.model import SpecContext
from plugins.catalog.registry import Registry
from plugins.transforms.fields import FieldsTransform


class FileOptions(PluginOptions, kw_only=True):
    path: str
    delimiter: str = ","
    on_bad_line: Literal["skip", "fail"] = "skip"
    batch: int = 10


class ApiOptions(PluginOptions, kw_only=True):
    url: str
    password: Secret | None = None
    headers: dict[str, Secret] = {}


class InertSource(Source):
    sharded = True

    def collect(self, context: Any) -> Any: ...


class InertSink(Sink):
    async def open(self, context: Any) -> Any: ...
    async def write(self, batch: Any) -> None: ...
    async def commit(self, expected: Any, to: Any) -> None: ...


class FakeFileSource(InertSource):
    Options = FileOptions
    modes = frozenset({"full", "range", "incremental"})

    @staticmethod
    def list_paths(options: FileOptions) -> tuple[str, ...]:
        return (options.path,)


class FakeApiSource(InertSource):
    Options = ApiOptions


class FakeQueueSource(InertSource):
    class Options(PluginOptions, kw_only=True):
        pass

    modes = frozenset({"incremental"})
    resumes_last_run = True
    replayable = False


class FakeStoreSink(InertSink):
    Options = FileOptions
    modes = frozenset({"append", "upsert"})
    list_paths = staticmethod(FakeFileSource.list_paths)


class FakeLogSink(InertSink):
    class Options(PluginOptions, kw_only=True):
        quiet: bool = True


class FakeRenameTransform(Transform):
    class Options(PluginOptions, kw_only=True):
        fields: dict[str, str]

    def apply(self, batch: Any) -> Any: ...


def registry() -> Registry:
    plugins = Registry()
    plugins.add("source", "files", FakeFileSource)
    plugins.add("source", "api", FakeApiSource)
    plugins.add("source", "queue", FakeQueueSource)
    plugins.add("sink", "store", FakeStoreSink)
    plugins.add("sink", "log", FakeLogSink)
    plugins.add("transform", "rename", FakeRenameTransform)
    plugins.add("transform", "fields", FieldsTransform)
    return plugins


def make_spec_context(**changes: Any) -> SpecContext:
    known = SpecContext(
        roots={"default": False, "lake": True},
        secrets=frozenset({"API_PASSWORD"}),
        nodes=frozenset({"aaaa", "berlin"}),
    )
    return msgspec.structs.replace(known, **changes)
