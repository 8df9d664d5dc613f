"""A stand-in declares what its plugin declares. The built-in plugins serve as examples of every kind."""

import msgspec
import pytest

from collect_node._plugin.capabilities import Comparable, Erasable, Repairable
from collect_node._plugin.traits import SinkTraits
from plugins.catalog.outlines import build_stand_in, outline_plugin
from plugins.catalog.registry import BASES, Registry
from plugins.shared.options.decoding import list_option_names


@pytest.mark.costly
@pytest.mark.parametrize("kind", BASES)
def test_a_stand_in_has_the_attributes_of_its_plugin(kind: str) -> None:
    registry = Registry.from_entry_points()
    plugins = list(filter(None, (registry.find_plugin(kind, name) for name in registry.list_names(kind))))
    assert plugins
    for plugin in plugins:
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(outline_plugin(plugin, BASES[kind])))
        stand_in = build_stand_in(BASES[kind], sent, list_option_names(plugin.Options))

        assert set(stand_in.Options.__struct_encode_fields__) == set(plugin.Options.__struct_encode_fields__)
        for name in ("operational_options", "modes", "effect", "replayable", "captures_changes", "stream_options"):
            assert getattr(stand_in, name, None) == getattr(plugin, name, None), (plugin, name)


def test_a_stand_in_has_the_traits_of_its_sink() -> None:
    sink = Registry.from_entry_points().get_sink("sql")
    stand_in = build_stand_in(BASES["sink"], outline_plugin(sink, BASES["sink"]), ())
    traits, real = SinkTraits.from_class(stand_in), SinkTraits.from_class(sink)
    assert msgspec.structs.replace(traits, capabilities=real.capabilities) == real
    assert all(map(traits.has, (Comparable, Repairable, Erasable)))
