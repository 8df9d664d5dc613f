import importlib.metadata
from pathlib import Path

import msgspec
import pytest

from collect_node.plugin import Batch, Permanent, PluginOptions, Sink
from plugins.bench import BenchSource, DiscardSink
from plugins.catalog import maturity
from plugins.catalog.registry import Registry, UnknownPlugin
from plugins.files.stores.schemes import STORE_OPTIONS
from tests.tools.reference import ROOT, load_project_plugins


def make_entry_points(folder: Path, **entries: str) -> list[importlib.metadata.EntryPoint]:
    return [
        importlib.metadata.EntryPoint(name=name, value=value, group="collect_node.sources")
        for name, value in entries.items()
    ]


def test_a_new_registry_has_only_the_plugins_added_to_it() -> None:
    registry = Registry()
    assert registry.list_names("source") == []
    registry.add("source", "bench", BenchSource)
    registry.add("sink", "discard", DiscardSink)
    assert registry.get_source("bench") is BenchSource
    assert registry.get_sink("discard") is DiscardSink
    assert registry.find_plugin("sink", "bench") is None
    with pytest.raises(UnknownPlugin, match="did you mean bench") as caught:
        registry.get_source("bnech")
    assert caught.value.suggestion == "bench"
    assert isinstance(caught.value, Permanent)
    with pytest.raises(ValueError, match="make it a subclass of"):
        registry.add("sink", "wrong", BenchSource)


def test_installed_plugins_work() -> None:
    registry = Registry.from_entry_points()
    infos = {f"{info.kind}:{info.name}": info for info in registry.describe_all()}
    for name in ("source:csv", "source:jsonl", "source:sql", "source:bench"):
        assert infos[name].error is None
    for name in ("sink:csv", "sink:jsonl", "sink:sqlite", "sink:discard"):
        assert infos[name].error is None
        assert infos[name].effect == ("at least once" if name == "sink:discard" else "exactly once")
    effects = {name: infos[f"source:{name}"].effect for name in ("csv", "rabbitmq", "redis")}
    assert effects == {"csv": "exactly once", "rabbitmq": "at least once", "redis": "at least once"}
    assert infos["source:csv"].modes == ["full", "incremental", "range"]
    assert infos["source:csv"].version == importlib.metadata.version("collect-node")
    assert infos["source:csv"].options["required"] == ["path"]
    msgspec.json.encode(registry.describe_all())
    assert "source:csv" in registry.list_versions()


def test_a_broken_plugin_is_reported_and_the_others_go_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "broken_at_import.py").write_text("raise SystemExit('no licence')")
    monkeypatch.syspath_prepend(tmp_path)
    registry = Registry.from_entry_points(
        make_entry_points(
            tmp_path,
            bench="plugins.bench:BenchSource",
            gone="no_such_module:Thing",
            exits="broken_at_import:Thing",
            shapeless="pathlib:Path",
        )
    )
    assert registry.get_source("bench") is BenchSource
    reasons = {info.name: info.error for info in registry.describe_all() if info.error}
    assert set(reasons) == {"gone", "exits", "shapeless"}
    assert "no_such_module" in str(reasons["gone"])
    assert "no licence" in str(reasons["exits"])
    assert "not a Source" in str(reasons["shapeless"])
    with pytest.raises(UnknownPlugin, match="does not load"):
        registry.get_source("gone")


def test_a_name_is_taken_once(tmp_path: Path) -> None:
    twice = make_entry_points(tmp_path, bench="plugins.bench:BenchSource") * 2
    registry = Registry.from_entry_points(twice)
    assert registry.get_source("bench") is BenchSource
    assert ["taken" in str(info.error) for info in registry.describe_all() if info.error] == [True]


def test_options_must_forbid_unknown_fields() -> None:
    class Loose(msgspec.Struct):
        a: int = 0

    class Plugin(BenchSource):
        Options = Loose

    class Incomplete(Sink):
        async def write(self, batch: Batch) -> None: ...

    with pytest.raises(ValueError, match="Options must be a subclass"):
        Registry().add("source", "loose", Plugin)
    loose = msgspec.defstruct("Loose", [], bases=(PluginOptions,), forbid_unknown_fields=False)
    with pytest.raises(ValueError, match="forbid_unknown_fields"):
        Registry().add("source", "loose", type("Plugin", (BenchSource,), {"Options": loose}))
    with pytest.raises(ValueError, match="lacks commit, open"):
        Registry().add("sink", "incomplete", Incomplete)


def test_every_built_in_plugin_and_store_is_marked() -> None:
    infos = load_project_plugins(ROOT).describe_all()
    assert {(info.name, (info.maturity, info.tested)) for info in infos} == {*maturity.PLUGINS.items()}
    assert {*STORE_OPTIONS.values()} <= maturity.ENVIRONMENTS["service"].keys()
    for marks in (maturity.PLUGINS, *maturity.ENVIRONMENTS.values()):
        assert all(mark.tested for mark in marks.values() if mark.level != "stable")


def test_a_plugin_of_another_package_gets_no_mark_from_our_class_or_name() -> None:
    class AvroSink(DiscardSink):
        pass

    registry = Registry()
    registry.add("sink", "avro", AvroSink)
    registry.add("sink", "alias", DiscardSink)
    assert [info.maturity for info in registry.describe_all()] == ["experimental", "experimental"]
