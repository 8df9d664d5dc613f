"""A batch on its way. This module does not import pyarrow."""

import msgspec

from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import Schema


class EncodedBatch(msgspec.Struct, array_like=True):
    """A batch that is encoded for another process.

    `size`: the bytes of `data` before compression. `announces`: the batch ends where it starts.
    """

    stream: str
    schema: Schema
    change: ChangeStep | None
    announces: bool
    is_arrow: bool
    size: int
    data: bytes
    removes: bool = False
