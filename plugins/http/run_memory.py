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

from collect_node._plugin.bookmarks import RESTORED_HINT
from collect_node._plugin.final_state import FINAL_STATE_KEY, KNOWN_ROWS_KEY
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import NEW_PARENT
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Batch, CollectContext, CollectRequest, PluginContext, Since
from collect_node.plurals import format_count
from plugins.http.known_parents import MAX_PARENTS, KnownParents, NotedParents, list_parent_placeholders
from plugins.http.known_rows import KnownRows, NotedRows, RowHasher, load_noted_rows, lower_bound
from plugins.http.options import HttpOptions
from plugins.http.request_times import TimeStyle, choose_style
from plugins.http.rewinds import RewindCheck
from plugins.http.selection import TimeFilter
from plugins.http.template import find_placeholders

STYLE_KEY = "time style"
PARENTS_KEY = "known parents"
REWIND_KEY = "went back"
KEYS = (KNOWN_ROWS_KEY, STYLE_KEY, PARENTS_KEY, REWIND_KEY)


def select_entries(request: CollectRequest) -> dict[str, Any]:
    """Return the entries of the source state that belong to this module, and `RESTORED_HINT` if the request has it."""
    entries = {key: request.source_state[key] for key in KEYS if request.source_state.get(key) is not None}
    return entries | {RESTORED_HINT: True} if RESTORED_HINT in request.hints else entries


def suggest_reading_again(plugin: PluginContext, since: Since) -> Rerun:
    """Return the cheapest remedy that brings the rows below the cursor."""
    refresh = plugin.refresh
    if since.keyed and not refresh.is_whole:  # a single target cannot be reloaded
        return Rerun("reload", refresh.task, at_site=refresh.at_site)
    return refresh


class RunMemory:
    """What one attempt at an incremental run remembers.

    Attributes:
        context: The context of the shard, with the bound from which the run really reads.
        cursor: The highest value that an earlier run has read; None if there is none.
        rows: The rows that the sinks have. It exists after `start`.
        parents: The parents that have been read; None if the source has no list of them.
        rewinds: Notices an API that was restored. It exists after `start`, unless new parents may bring older rows.
        style: How `{since}` is sent.

    """

    rows: KnownRows

    def __init__(self, plugin: PluginContext, context: CollectContext, options: HttpOptions) -> None:
        request = context.request
        assert request.since is not None
        self._plugin = plugin
        self._since = request.since
        self.cursor = None if request.since.value == request.since.start else request.since.value
        self._options = options
        # One of several endpoints has a plan, and only that gets the source state and the hint.
        self._stored: Mapping[str, Any] = context.shard.start or select_entries(request)
        self._hasher = _build_hasher(plugin, request.stream, request.since, options)
        self._noted = load_noted_rows(request.since, self._stored.get(KNOWN_ROWS_KEY))
        self.parents = self._load_parents()
        self.rewinds: RewindCheck | None = None
        self._has_seen_time = False
        # A cursor in the standard form is an example too. A stated zone may be newer than the stored style.
        style = msgspec.convert(self._stored.get(STYLE_KEY), TimeStyle | None)
        style = style or choose_style(request.since.value, "", options)
        self.style = style if options.timezone is None else TimeStyle(style.format)
        self._next_style = self.style

        request = msgspec.structs.replace(request, since=lower_bound(request.since, self._noted))
        self.context = msgspec.structs.replace(context, request=request)

    def _load_parents(self) -> KnownParents | None:
        names = list_parent_placeholders(self._options)
        if not names:
            return None
        # A digest would confirm a guess at a parent's key, which a row may have under either name.
        added = [field for field, text in self._options.add_fields.items() if find_placeholders(text).keys() & names]
        is_hidden = any(map(self._hasher.is_hidden, [*added, *(name.rpartition(".")[2] for name in names)]))
        noted = msgspec.convert(self._stored.get(PARENTS_KEY), NotedParents | None)
        return KnownParents(self._since, self._options, self._hasher, noted, is_hidden=is_hidden)

    def start(self, selection: TimeFilter, began: float, progress: Mapping[str, Any]) -> None:
        """Begin to read. `began`: the start of the run. `progress`: the entries in the position that it resumes."""
        self.rows = KnownRows(self._since, selection, self._hasher, noted=self._noted, began=began, plugin=self._plugin)
        if self.parents is None:
            self.rewinds = RewindCheck(
                self._since,
                selection,
                self._hasher,
                rows=self._noted,
                stored=self._stored.get(REWIND_KEY),
                has_stopped=RESTORED_HINT in self._stored,
            )
        if noted := progress.get(KNOWN_ROWS_KEY):
            self.rows.resume(msgspec.convert(noted, NotedRows))
        if self.parents and PARENTS_KEY in progress:
            self.parents.resume(progress[PARENTS_KEY])
        if STYLE_KEY in progress:  # the pages so far belong to requests in this style
            self.style = self._next_style = msgspec.convert(progress[STYLE_KEY] or {}, TimeStyle)

    def learn_style(self, selection: TimeFilter, *, may_begin_again: bool) -> bool:
        """Learn from the first time in the rows. Returns whether the run must begin again, with another `style`.

        If it may not, only the next run uses that style.
        """
        if self._has_seen_time or selection.example is None:
            return False
        self._has_seen_time = True
        self._next_style = choose_style(selection.example, selection.layout, self._options)
        if self._next_style == self.style or selection.since is None or not may_begin_again:
            return False
        self.style = self._next_style
        return True

    def forget_pages(self) -> None:
        """Prepare to begin again, after pages without rows."""
        if self.parents:
            self.parents.resume()

    def pass_page(self, batch: Batch) -> Iterator[Batch]:
        """Take the next page, and yield those that may go to the sinks, each with the entries in its position."""
        # A page may wait for later ones, so its parents are fixed now.
        if "done" not in batch.end:
            batch.end["chosen"].append({PARENTS_KEY: self.parents.encode_progress()} if self.parents else {})
        elif self.parents and (count := self.parents.count_unread_parents()):
            self._report_unread_parents(count)

        for page in self.rows.select_rows(batch, is_last="done" in batch.end):
            is_last = "done" in page.end
            if is_last:
                self._report_restored_api()
            entries = {
                KNOWN_ROWS_KEY: self.rows.encode_notes(self._plugin.clock(), is_last=is_last),
                STYLE_KEY: msgspec.to_builtins(self._next_style if is_last else self.style) or None,
            }
            if not is_last:
                page.end["chosen"][-1] |= entries
            elif changed := self._select_changes(entries):
                page.end = {**page.end, FINAL_STATE_KEY: changed}
            yield page

    def _report_restored_api(self) -> None:
        if self.rewinds and (doubt := self.rewinds.find_doubt(suggest_reading_again(self._plugin, self._since))):
            self._plugin.report(doubt)

    def _report_unread_parents(self, count: int) -> None:
        problem = (
            f"the list has {format_count(count, 'new parent')}, whose older rows may be missing. The task hides the "
            "key of the parents, and has had no mask_key with which to remember them"
        )
        rerun = suggest_reading_again(self._plugin, self._since)
        self._plugin.report(NEW_PARENT.attach(problem, ("give the transform a mask_key, and ", rerun)))

    def _select_changes(self, entries: dict[str, Any]) -> dict[str, Any]:
        if self.parents:
            entries = entries | {PARENTS_KEY: self.parents.encode_notes()}
        if self.rewinds and self.context.resume is None:  # a resumed run has not seen the earlier pages
            entries = entries | {REWIND_KEY: self.rewinds.encode_notes()}
        changed = {key: entry for key, entry in entries.items() if entry != self._stored.get(key)}
        if self.parents and self.parents.is_full and PARENTS_KEY in changed:
            self._plugin.report(
                as_note(f"with more than {MAX_PARENTS:,} parents, a new one is read only from the cursor on")
            )
        return changed


def _build_hasher(plugin: PluginContext, stream: str, since: Since, options: HttpOptions) -> RowHasher:
    """Return a hasher whose digests confirm no guess at a value that the task masks or drops."""
    secret = plugin.internal.read_mask_key()
    # If the cursor is hidden, the node encrypts the whole state or leaves it out.
    is_protected = bool(secret) or plugin.internal.hides_field(stream, since.field)

    @functools.cache
    def is_hidden(name: str) -> bool:
        return not is_protected and plugin.internal.hides_field(stream, name)

    def is_of_parent(template: Any) -> bool:
        return any(name.startswith("parent") for name in find_placeholders(template))

    salt = hashlib.blake2b(secret.encode(), person=b"known rows").digest() if secret else b""
    run_fields = frozenset(name for name, template in options.add_fields.items() if not is_of_parent(template))
    key = plugin.internal.task_key if since.upserts_tables else ()
    return RowHasher(salt, is_hidden, run_fields, (*key, since.field) if key else ())
