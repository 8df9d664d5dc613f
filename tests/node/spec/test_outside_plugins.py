"""The options that a node announces decide, as decoding them would, whether its version can run a task."""

from typing import Any

import msgspec
import pytest

from collect_node.plugin import PluginOptions, Secret
from node.spec.outside_plugins import PluginReference, list_unknown_options
from plugins.catalog.versions import rank_version
from plugins.shared.options.decoding import OptionErrors, decode_options, list_option_names


class Tls(PluginOptions):
    verify: bool = True
    key: Secret | None = None


class Folder(PluginOptions):
    name: str = ""


class Tree(PluginOptions):
    children: "list[Tree]" = []


class Options(PluginOptions):
    start: int = msgspec.field(default=0, name="from")
    password: Secret | None = None
    headers: dict[str, str] = {}
    tls: Tls | bool = False
    folders: list[Folder] = []


@pytest.mark.parametrize(
    ("options", "unknown"),
    [
        ({"from": 1, "password": {"secret": "A"}, "headers": {"any.name": "x"}, "tls": True}, []),
        ({"tls": {"verify": False, "key": {"secret": "A"}}}, []),
        ({"folders": [{"name": "a"}, {}]}, []),
        ({"start": 1, "encoding": "gbk"}, ["encoding", "start"]),
        ({"tls": {"version": 3}}, ["tls.version"]),
        ({"folders": [{"name": "a"}, {"depth": 2}]}, ["folders.depth"]),
    ],
)
def test_unknown_options_are_those_that_decoding_refuses(options: dict[str, Any], unknown: list[str]) -> None:
    reference = PluginReference("sink", "acme", {"plugin": "acme", "connection": "dwh", "mode": "append", **options})
    assert list_unknown_options(reference, list_option_names(Options)) == unknown
    if unknown:
        with pytest.raises(OptionErrors):
            decode_options(Options, options)
    else:
        decode_options(Options, options)


def test_a_recursive_option_does_not_stop_the_node_from_announcing_it() -> None:
    assert list_option_names(Tree) == ["children"]


def test_versions_are_ordered_as_pip_orders_them() -> None:
    versions = ["beta", "0", "1.9", "1.10.dev1", "1.10rc1", "1.10", "2"]
    newest_first = versions[::-1]
    assert sorted(newest_first, key=rank_version) == versions
