"""The messages with which a comparison in the main mesh reads the source of a site: one reply for each request.

The rows are compared in the main mesh, so the site learns nothing of the sink but the keys that are read again. It
sends the rows after the transforms, as it would deliver them. Its cursor stays at the site, because a mask may hide it.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from node.execution.remote.deliveries import SiteRun
from plugins.shared.encoding.encoded import EncodedBatch

_Text = Annotated[str, Meta(max_length=2000)]
_Count = Annotated[int, Meta(ge=0, lt=1 << 50)]


class ListStreams(msgspec.Struct, tag=1):
    """List the streams of the source. Answered with `streams`."""


class OpenStream(msgspec.Struct, tag=2):
    """Wait until the sink has what the site has collected of a stream, and open it. Answered with `source`."""

    name: str


class CatchUp(msgspec.Struct, tag=3):
    """For a change stream: wait until the sink has the changes from more than `age` seconds ago."""

    age: float


class ReadRows(msgspec.Struct, tag=4):
    """Begin to read, and answer with the first `batches`. `keys`: encoded, without the site; see `RowSelection`.

    `is_wide`: see `StreamRows.read_source`.
    """

    keys: bytes
    is_wide: bool | None = None


class ReadMore(msgspec.Struct, tag=5):
    """Continue the reading that `ReadRows` began. Answered with the next `batches`."""


class CountRows(msgspec.Struct, tag=6):
    """Count the rows of the open stream. Answered with `count`."""


SourceRequest = ListStreams | OpenStream | CatchUp | ReadRows | ReadMore | CountRows


class SourceDescription(msgspec.Struct, kw_only=True):
    """Describes one stream of a site's source.

    `run`: how the site delivers the stream, with the key to compare by. See `StreamRows` for the others.
    """

    run: SiteRun
    ignored: Annotated[list[_Text], Meta(max_length=2000)]
    unread_columns: Annotated[dict[_Text, _Text], Meta(max_length=2000)]
    filters_by_time: bool
    seeks: bool


class SiteTaskState(msgspec.Struct, kw_only=True):
    """The state of the site's own task, as a comparison needs it; see `ComparedTask`.

    `cursor_filters`: the values of `is_wide` that leave out rows.
    `rejected`: the rows that the last reading has rejected. `has_duplicate_keys`: see `StreamRows`.
    """

    state: _Text = ""
    last_run: _Text | None = None
    copied_at: _Text | None = None
    load_ms: _Count = 0
    dead_letters: _Count = 0
    cursor_filters: list[bool] = []
    rejected: _Count = 0
    has_duplicate_keys: bool = False


class SourceReply(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A site's reply to a request for its source.

    `task`: its state after the request. `error`: the request has failed, and the session ends.
    """

    task: SiteTaskState = msgspec.field(default_factory=SiteTaskState)
    streams: Annotated[list[_Text], Meta(max_length=20_000)] = []
    source: SourceDescription | None = None
    batches: list[EncodedBatch] = []
    has_more: bool = False
    count: _Count = 0
    error: _Text = ""
    retryable: bool = False
