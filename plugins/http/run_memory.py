"""Carries what an incremental run learns about an API to the next run, and to an attempt that resumes it.

The entries are part of the source state. The last position of a run has those that have changed; see
`collect_node._plugin.final_state`. Any other position has all of them at the end of its list `chosen`. A node that does
not know them ignores them there, whereas it would take another key for the state of a page.
"""

import functools
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from collect_node._plugin.final_state import FINAL_STATE_KEY, KNOWN_ROWS_KEY
from collect_node.plugin import Batch, CollectContext, PluginContext
from plugins.http.known_rows import KnownRows, NotedRows, RowHasher, load_noted_rows, lower_bound
from plugins.http.options import HttpOptions
from plugins.http.selection import TimeFilter
from plugins.http.template import find_placeholders

KEYS = (KNOWN_ROWS_KEY,)


def select_entries(source_state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a source state that belong to this module."""
    return {key: source_state[key] for key in KEYS if source_state.get(key) is not None}


class RunMemory:
    """What one attempt at an incremental run remembers.

    Attributes:
        context: The context of the shard, with the bound from which the run really reads.
        rows: The rows that the sinks have. It exists after `start`.

    """

    rows: KnownRows

    def __init__(self, plugin: PluginContext, context: CollectContext, options: HttpOptions) -> None:
        request = context.request
        assert request.since is not None
        self._plugin = plugin
        self._since = request.since
        # One of several endpoints has a plan, and only that gets the source state.
        self._stored: Mapping[str, Any] = context.shard.start or request.source_state
        self._hasher = _build_hasher(plugin, request.stream, request.since.field, options)
        self._noted = load_noted_rows(request.since, self._stored.get(KNOWN_ROWS_KEY))

        request = msgspec.structs.replace(request, since=lower_bound(request.since, self._noted))
        self.context = msgspec.structs.replace(context, request=request)

    def start(self, selection: TimeFilter, began: float, progress: Mapping[str, Any]) -> None:
        """Begin to read. `began`: the start of the run. `progress`: the entries in the position that it resumes."""
        self.rows = KnownRows(
            self._since, selection, self._hasher, noted=self._noted, began=began, report=self._plugin.report
        )
        if noted := progress.get(KNOWN_ROWS_KEY):
            self.rows.resume(msgspec.convert(noted, NotedRows))

    def pass_page(self, batch: Batch) -> Iterator[Batch]:
        """Take the next page, and yield those that may go to the sinks, each with the entries in its position."""
        for page in self.rows.select_rows(batch, is_last="done" in batch.end):
            is_last = "done" in page.end
            entries = {KNOWN_ROWS_KEY: self.rows.encode_notes(self._plugin.clock(), is_last=is_last)}
            if not is_last:
                page.end = {**page.end, "chosen": [*page.end["chosen"], entries]}
            elif changed := {key: entry for key, entry in entries.items() if entry != self._stored.get(key)}:
                page.end = {**page.end, FINAL_STATE_KEY: changed}
            yield page


def _build_hasher(plugin: PluginContext, stream: str, field: str, options: HttpOptions) -> RowHasher:
    """Return a hasher whose digests confirm no guess at a value that the task masks or drops."""
    secret = plugin.internal.read_mask_key()
    # If the cursor is hidden, the node encrypts the whole state or leaves it out.
    is_protected = bool(secret) or plugin.internal.hides_field(stream, field)

    @functools.cache
    def is_hidden(name: str) -> bool:
        return not is_protected and plugin.internal.hides_field(stream, name)

    def is_of_parent(template: Any) -> bool:
        return any(name.startswith("parent") for name in find_placeholders(template))

    salt = hashlib.blake2b(secret.encode(), person=b"known rows").digest() if secret else b""
    run_fields = frozenset(name for name, template in options.add_fields.items() if not is_of_parent(template))
    return RowHasher(salt, is_hidden, run_fields)
