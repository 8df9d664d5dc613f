"""Reads from a sink how far `collect copy` has followed a log; see `node.execution.pipeline.log_identity`."""

import contextlib

import msgspec
from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition
from collect_node.plugin import CollectError, SinkHistory, Verifiable
from node.execution.host.checkpoints import CheckpointCipher
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import create_mask_cipher
from node.execution.pipeline.log_identity import build_log_identity
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity, hash_transforms
from plugins.catalog.capabilities import require_capability
from state.facts import BoundNames


class SavedLog(msgspec.Struct, kw_only=True):
    """What a sink knows of the command that has followed this source.

    Attributes:
        published: The last run that has ended in the command's generation; "" if there is none.
        has_same_options: The rows in the sink are those that this task would have written.
        key: The command's `Job.checkpoint_key`, if this task can decrypt it.
        position: The command's last checkpoint. None if it has none, or if its key is gone.

    """

    identity: TaskIdentity
    published: str
    has_same_options: bool
    key: str = ""
    position: ChangePosition | None = None

    @property
    def can_continue(self) -> bool:
        is_temporary = self.identity.log is not None and self.identity.log.is_temporary
        return self.has_same_options and self.position is not None and not is_temporary

    @property
    def names(self) -> BoundNames | None:
        return msgspec.convert(self.position.names, BoundNames) if self.position and self.position.names else None

    @property
    def revision(self) -> int:
        """The highest revision of the refresh requests that the checkpoint has handled. Only higher ones count."""
        return max((table.refreshed for table in self.position.tables.values()), default=0) if self.position else 0


async def read_saved_log(plugins: JobPlugins, history: SinkHistory, request: str) -> SavedLog | None:
    """Return what the sink knows of a command that has followed this source; None if there was none.

    `request` is the command's `TaskIdentity.request`. It identifies the command if the identity's author is unknown.
    """
    info = plugins.info
    identity = decode_identity(history.identity)
    if identity is None or len(info.spec.sink) > 1:
        return None

    own = build_log_identity(plugins)
    # `identity.log` describes the change stream of a command. One with an unknown author lacks that.
    if identity.log and identity.log.route == own.route:
        is_same = identity.log.options == own.options
    elif identity.request == request and not identity.is_command:
        is_same = (identity.transforms, identity.keeps_rows) == (
            hash_transforms(info.spec),
            info.keeps_deleted_rows(0),
        )
    else:
        return None

    published = history.run if history.generation == identity.generation else ""
    saved = SavedLog(identity=identity, published=published, has_same_options=is_same)

    context = replace(info.build_sink_context(0), generation=identity.generation, shard="0")
    stored = None
    async with plugins.open_sink(0) as sink:
        verify_shards = require_capability(sink, Verifiable).verify_shards
        # The run that began last may have no checkpoint yet. Then the one that it continues (`after`) has the position.
        for run in filter(None, (identity.run, identity.after)):
            stored = stored or (await verify_shards(replace(context, run=run), ["0"], discard=False)).get("0")

    with contextlib.suppress(CollectError):
        saved.key = create_mask_cipher(plugins).decrypt(identity.log and identity.log.key) or ""
    with contextlib.suppress(CollectError, msgspec.ValidationError):
        saved.position = msgspec.convert(CheckpointCipher(key=saved.key).decrypt(stored), ChangePosition)
    return saved if identity.log or saved.position else None
