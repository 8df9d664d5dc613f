"""The base class of the sources for lake tables."""

from typing import Any, ClassVar, TypeVar

from collect_node.plugin import Source
from plugins.lakes.table import LakeOptions, LakeTable

OptionsT = TypeVar("OptionsT", bound=LakeOptions)


class LakeSource(Source[OptionsT]):
    """A subclass sets `table_class`."""

    table_class: ClassVar[type[LakeTable[Any]]]
