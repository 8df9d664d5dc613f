"""The base class of the sinks for lake tables."""

from typing import Any, ClassVar, TypeVar

from collect_node.plugin import Sink
from plugins.lakes.table import LakeSinkOptions, LakeTable

OptionsT = TypeVar("OptionsT", bound=LakeSinkOptions)


class LakeSink(Sink[OptionsT]):
    """A subclass sets `table_class`, and adds to `stream_options` if further options may contain `{stream}`."""

    table_class: ClassVar[type[LakeTable[Any]]]
    stream_options: ClassVar[tuple[str, ...]] = ("path",)
