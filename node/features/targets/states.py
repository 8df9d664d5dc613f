"""Keeps what one table of a target passes on to its next run, as a bookmark in the sink.

Invariant: the state changes only in the atomic step that publishes the rows, and only if it is still the one from which
the run began. So a run that is repeated, by any node, finds out from the sink whether it is published.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.bookmarks import decode_bookmarks
from collect_node._plugin.data import Bookmark
from collect_node.plugin import Permanent, SinkHistory
from node.execution.host.checkpoints import CheckpointCipher
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import create_mask_cipher
from node.execution.pipeline.sink_check import read_sink_history
from state.facts import BoundNames, StreamState

_SOURCE = "target"
"""The `Bookmark.source`. A scope has only one."""


class TargetTableState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one table of one target.

    Attributes:
        stream: What a steward would keep. Its `run` names the task's run that needs nothing more from the table.
        rows: The number of rows that this run has written.
        template, address: Digests of the source, before and after the values of the target were filled in.
        listing: A digest of the source of the list.
        database: A digest of the server's own id and the name of the database; "" if the source has no such id.
        reading: With `database`, see `hash_reading`.
        names: What the names of the task have matched in this target.
        sealed: The cursor and the source state, if they are encrypted. After reading: their key is gone.

    """

    stream: StreamState
    rows: int = 0
    template: str = ""
    address: str = ""
    listing: str = ""
    names: BoundNames | None = None
    sealed: Any = None
    database: str = ""
    reading: str = ""


async def read_table_state(plugins: JobPlugins) -> TargetTableState | None:
    """Read the state of a table; None if no run has published it. `plugins`: narrowed to a target and to its table."""
    return decode_table_state(plugins, await read_sink_history(plugins, 0))


def decode_stored_state(history: SinkHistory) -> TargetTableState | None:
    """Decode the state without decrypting its cursor, so that no key is needed."""
    if (bookmark := decode_bookmarks(history.bookmarks).get(_SOURCE)) is None:
        return None
    return msgspec.json.decode(bookmark.state, type=TargetTableState)


def decode_table_state(plugins: JobPlugins, history: SinkHistory) -> TargetTableState | None:
    state = decode_stored_state(history)
    if state is None or state.sealed is None:
        return state
    try:
        cursor, notes = _choose_cipher(plugins).decrypt(state.sealed)
    except Permanent:
        return state
    return replace(state, stream=replace(state.stream, cursor=cursor, source_state=notes), sealed=None)


def encode_table_state(plugins: JobPlugins, state: TargetTableState, *, is_hidden: bool) -> Bookmark:
    """Return the bookmark of the job's run. `is_hidden`: the state may hold a value that the task hides."""
    job = plugins.info.job
    assert job.past is not None
    if is_hidden:
        sealed = _choose_cipher(plugins).encrypt([state.stream.cursor, state.stream.source_state])
        state = replace(state, stream=replace(state.stream, cursor=None, source_state={}), sealed=sealed)
    text = msgspec.json.encode(state).decode()
    return Bookmark(source=_SOURCE, run=job.sink_run, generation=job.generation, after=job.past.last_run, state=text)


def _choose_cipher(plugins: JobPlugins) -> CheckpointCipher:
    """The next call of a command may have another checkpoint key, but it has the same mask key."""
    if plugins.info.job.run_policy.keeps_state_in_sink and (cipher := create_mask_cipher(plugins)).encrypts:
        return cipher
    return plugins.info.checkpoints
