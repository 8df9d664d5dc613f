"""Keeps the list of a task's targets, and the status of each, in the task's sink."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import msgspec

from collect_node.schema.spec import PluginTable
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import hash_parts
from node.features.targets.model import ListedTarget, StoredTarget, TargetStatus
from node.spec.streams import has_placeholder
from plugins.catalog.capabilities import SCOPE_DIGESTS, KeepsScopes, ScopePart, require_capability
from plugins.shared.tables.scopes import hash_scope

_decode_listing = msgspec.json.Decoder(ListedTarget).decode
_decode_status = msgspec.json.Decoder(TargetStatus).decode


@dataclass
class TargetStore:
    """The targets in the sink.

    `plugins`: the plugins of the whole task. Each call opens the sink, and closes it again.
    """

    plugins: JobPlugins

    async def read_targets(self, low: str = "", high: str = "g") -> list[StoredTarget]:
        """Read the targets with `low <= hash_scope(id) < high`, in that order."""
        async with open_scopes(self.plugins) as sink:
            scopes = await sink.read_scopes(self._name_list(), range(*map(_parse_digest, (low, high))))
        return [
            StoredTarget(_decode_listing(text), _decode_status(status) if status else TargetStatus())
            for text, status in scopes
        ]

    async def write_list(self, changed: Sequence[ListedTarget]) -> None:
        """Add or replace these entries. Their statuses stay."""
        await self._write_part("listing", {listed.target.id: listed for listed in changed})

    async def write_statuses(self, statuses: Mapping[str, TargetStatus]) -> None:
        await self._write_part("status", statuses)

    async def remove_target(self, *ids: str) -> None:
        await self._write_part("status", dict.fromkeys(ids))
        await self._write_part("listing", dict.fromkeys(ids))

    def _name_list(self) -> str:
        """Return the name under which the sink keeps the list.

        Commands have one task id, but copies of several tables from different sources must not share a list.
        """
        info = self.plugins.info
        spec = info.undated.task_spec
        is_shared = self.plugins.process_host.policy.is_temporary and has_placeholder(spec.sink[0])
        if not is_shared or info.captures_changes:
            return info.job.key.task
        return f"{info.job.key.task}-{hash_parts(*map(spec.source.get, ('connection', 'url', 'path')))[:8]}"

    async def _write_part(self, part: ScopePart, values: Mapping[str, object]) -> None:
        texts = {
            _parse_digest(hash_scope(target_id)): "" if value is None else msgspec.json.encode(value).decode()
            for target_id, value in values.items()
        }
        if texts:
            async with open_scopes(self.plugins) as sink:
                await sink.write_scopes(self._name_list(), part, texts)


@asynccontextmanager
async def open_scopes(plugins: JobPlugins, table: PluginTable | None = None) -> AsyncIterator[KeepsScopes]:
    """Open the sink with the options in `table`; by default as the task file has it, even with `{stream}`."""
    sink = await plugins.initialize_sink(table or plugins.info.task_spec.sink[0])
    try:
        yield require_capability(sink, KeepsScopes)
    finally:
        await sink.shutdown()


def _parse_digest(text: str) -> int:
    """A sink compares numbers, because a collation may put hex digits into another order."""
    return SCOPE_DIGESTS if text == "g" else int(text.ljust(12, "0"), 16)
