"""Applies a user's edits to the spec of a task, and merges edits that were made without knowledge of each other.

Each edit holds the spec that its author saw. Edits are applied in the order of their commands, and a concurrent one
is merged in three ways, so every replica computes the same spec from the same facts and writes nothing.

A part is a top-level key, a key of a section, an option of the source or the sink, or a setting of one stream.

- Changes of different parts both survive.
- If both sides changed a part, one wins it. If the merged task is invalid, one side wins everything.
- A side that started the task over beats one that did not; otherwise the later edit wins. The generation is the sum of
  all edits, so a merge starts a task over only if an editor confirmed that, and never reverts the reason for it.
- The masks, dropped fields and excluded tables of the losing side are kept; see `masks`.
"""

import functools
import importlib.metadata
from collections.abc import Iterator
from typing import Any

import msgspec

from collect_node.schema.spec import TaskSpec
from node.spec.check import SpecChecker
from node.spec.connections import CONNECTION_KEYS
from node.spec.effective import EffectiveSpec, LostChange, decode_spec, merge_section
from node.spec.masks import keep_exclusions, keep_masks
from node.spec.model import SpecContext, split_path
from node.spec.problems import InvalidSpec
from node.spec.rules import MIN_PAUSE_REPLICAS, drop_default_sections
from plugins.catalog.entry_points import OWN_PACKAGE
from plugins.catalog.registry import Registry
from plugins.shared.options.texts import walk_texts
from state.commands import ChangeLimits, ChangeRetryPolicy, ReplaceSpec, SetPriority
from state.facts import LOST_SPEC
from state.merge import DesiredState, EditRecord

Table = dict[str, Any]
Part = tuple[str, ...]

SAME_PART = "both edits changed it"
MAX_CACHED_MERGES = 256
_PATCHED_KEYS = {SetPriority.kind: "priority", ChangeLimits.kind: "limits", ChangeRetryPolicy.kind: "retry"}


def apply_spec_changes(original: bytes, desired: DesiredState) -> EffectiveSpec:
    """Return the current definition of a task: its submitted spec (`original`) with the user's edits applied."""
    raw = desired.spec or original
    lost: tuple[LostChange, ...] = ()
    if desired.concurrent_edits:
        raw, lost = _merge_edits(original, desired.concurrent_edits)
    spec = decode_spec(raw)
    return EffectiveSpec(
        raw=raw,
        submitted=original,
        spec=spec,
        priority=spec.priority if desired.priority is None else desired.priority,
        limits=spec.limits if desired.limits is None else merge_section(spec.limits, desired.limits),
        retry=spec.retry if desired.retry is None else merge_section(spec.retry, desired.retry),
        revision=desired.spec_revision,
        generation=desired.generation,
        lost=lost,
    )


@functools.lru_cache(MAX_CACHED_MERGES)
def _merge_edits(original: bytes, edits: tuple[EditRecord, ...]) -> tuple[bytes, tuple[LostChange, ...]]:
    """Merge concurrent edits. Returns (the encoded spec, the changes that a conflicting edit has overridden).

    The spec is that of the last edit that replaced it as a whole. It lacks later patches of the priority, the limits
    and the retry policy, which the caller applies.

    If the edits cannot be merged, it returns a spec whose runs fail. That happens with the facts of a faulty node, or
    with more transforms than a spec may have. Choosing one of the edits instead could lose a mask.
    """
    try:
        raw, lost = _fold_edits(original, edits)
        decode_spec(raw)
    except (AttributeError, LookupError, TypeError, ValueError, msgspec.DecodeError) as error:
        return LOST_SPEC, (LostChange("source", None, edits[-1].at_ms, f"they cannot be merged ({error})"),)
    return raw, lost


def _fold_edits(original: bytes, edits: tuple[EditRecord, ...]) -> tuple[bytes, tuple[LostChange, ...]]:
    raw = original
    current = _load_spec(original)
    changed_ms: dict[Part, int] = {}
    lost: list[LostChange] = []
    for edit in edits:
        base = _load_spec(edit.base) if edit.is_concurrent else current
        is_replacement = edit.kind == ReplaceSpec.kind
        proposed = _load_spec(edit.data) if is_replacement else _apply_patch(base, edit, raw)

        merged = proposed
        if base != current:
            merge = _ThreeWayMerge(base, current, proposed, edit, changed_ms)
            merged = merge.merge_specs()
            lost += merge.lost

        changed_ms |= dict.fromkeys(_iter_changed_parts(current, merged), edit.at_ms)
        current = merged
        if is_replacement:
            raw = edit.data if merged == proposed else msgspec.json.encode(merged, order="deterministic")
    return raw, tuple(lost)


def _iter_changed_parts(before: Any, after: Any, path: Part = ()) -> Iterator[Part]:
    """Yield the paths at which two specs differ, and the paths of the tables that contain them."""
    if before == after:
        return
    yield path
    if path == ("sink",):
        before, after = (sinks[0] if sinks else None for sinks in (before, after))
    if isinstance(before, dict | None) and isinstance(after, dict | None):
        before, after = before or {}, after or {}
        for key in {*before, *after}:
            yield from _iter_changed_parts(before.get(key), after.get(key), (*path, key))


def _load_spec(raw: bytes) -> Table:
    """Decode a spec into tables in which equal values have equal forms."""
    spec = msgspec.json.decode(raw, type=TaskSpec)
    drop_default_sections(spec)
    table: Table = msgspec.json.decode(msgspec.json.encode(spec))
    return table


def _apply_patch(spec: Table, edit: EditRecord, stored: bytes) -> Table:
    """Return `spec` with an edit of its priority, its limits or its retry policy applied.

    If the edit's value is None, the setting gets back the value that it has in the encoded spec `stored`.
    """
    key = _PATCHED_KEYS[edit.kind]
    value = msgspec.msgpack.decode(edit.data)
    if value is None:
        value = msgspec.to_builtins(getattr(decode_spec(stored), key))
    elif isinstance(value, dict):
        value = spec.get(key, {}) | value
    return _load_spec(msgspec.json.encode(spec | {key: value}))


class _ThreeWayMerge:
    """Merges an edit, which turned `base` into `proposed`, with the edits that have led to `current`.

    `changed_ms` says when those edits last changed each part. The empty part stands for the whole spec.
    """

    def __init__(
        self, base: Table, current: Table, proposed: Table, edit: EditRecord, changed_ms: dict[Part, int]
    ) -> None:
        self._edit = edit
        self._changed_ms = changed_ms
        self._is_patch = edit.kind != ReplaceSpec.kind
        self._edit_wins = self._is_patch or edit.starts_over or not edit.missed_start_over
        self._sides = (proposed, current) if self._edit_wins else (current, proposed)
        whole = _list_indivisible_keys((base, current, proposed), edit)
        self._base = _split_spec(base, whole)
        self._winner = _split_spec(self._sides[0], whole)
        self._loser = _split_spec(self._sides[1], whole)
        self.lost: list[LostChange] = []

    def merge_specs(self) -> Table:
        """Return the merged spec, and note in `lost` the changes of the losing side that it lacks."""
        changed = [
            part
            for part in sorted({*self._base, *self._loser})
            if self._loser.get(part) not in (self._base.get(part), self._winner.get(part))
        ]
        contested = [part for part in changed if self._winner.get(part) != self._base.get(part)]
        parts = self._winner | {part: self._loser.get(part) for part in changed if part not in contested}

        reason = SAME_PART
        # A patch is an edit that changes some settings, and does not replace the whole spec.
        error = "" if self._is_patch else _find_new_error(_join_parts(parts), self._sides)
        if error:
            parts = dict(self._winner)
            contested = changed
            reason = f"the two edits together are invalid ({error})"

        for part in contested:
            value = self._loser.get(part)
            self._keep_protections(parts, part, value)
            if parts.get(part) != value:
                self._note_lost_change(part, value, parts.get(part), reason)
        return _join_parts(parts)

    def _note_lost_change(self, part: Part, value: Any, kept: Any, reason: str) -> None:
        edit_ms = self._edit.at_ms
        earlier_ms = self._changed_ms.get(part) or self._changed_ms.get((), edit_ms)
        lost_ms, kept_ms = (earlier_ms, edit_ms) if self._edit_wins else (edit_ms, earlier_ms)
        self.lost.append(LostChange(".".join(part), value, lost_ms, reason, kept, kept_ms))

    def _keep_protections(self, parts: dict[Part, Any], part: Part, value: Any) -> None:
        """Add to `parts` the masks and exclusions in `value`, which the overridden edit has given to `part`."""
        if part[-1] == "transform" and part[0] in ("transform", "streams"):
            steps = keep_masks(parts.get(part) or [], value or [], self._base.get(part) or [])
            parts[part] = steps or None
            return

        narrowed = keep_exclusions(part, parts.get(part), value)
        # A source that the winner has narrowed to one table, for example, has no option `exclude`.
        if narrowed != parts.get(part) and not _find_new_error(_join_parts(parts | {part: narrowed}), self._sides):
            parts[part] = narrowed


def _list_indivisible_keys(specs: tuple[Table, ...], edit: EditRecord) -> set[str]:
    """Return the top-level keys that a merge takes as a whole from one edit, and not option by option.

    These are `sites`, and the source or the sink if the edits may point it to different places, because a mix of their
    options would name a place that nobody chose. A list of several sinks is never split either.
    """
    keys = {"sites"}
    sources = [[spec.get("source", {})] for spec in specs]
    sinks = [spec.get("sink", []) for spec in specs]
    for key, tables in (("source", sources), ("sink", sinks)):
        kinds = [[(table.get("plugin"), table.get("connection")) for table in listed] for listed in tables]
        is_same_kind = len(kinds[0]) == 1 and kinds.count(kinds[0]) == len(kinds)
        if not is_same_kind or (edit.starts_over and edit.missed_start_over):
            keys.add(key)
    return keys


def _split_spec(spec: Table, whole: set[str]) -> dict[Part, Any]:
    parts: dict[Part, Any] = {}
    for key, value in spec.items():
        if key == "streams":
            parts |= {(key, name, option): rule[option] for name, rule in value.items() for option in rule}
        elif key not in whole and (key == "sink" or isinstance(value, dict)):
            table = value[0] if key == "sink" else value
            parts |= {(key, option): table[option] for option in table}
        else:
            parts[(key,)] = value
    return parts


def _join_parts(parts: dict[Part, Any]) -> Table:
    spec: Table = {}
    for part, value in parts.items():
        if value is not None:
            table = spec
            for key in part[:-1]:
                table = table.setdefault(key, {})
            table[part[-1]] = value
    if isinstance(spec.get("sink"), dict):
        spec["sink"] = [spec["sink"]]
    return spec


def _find_new_error(merged: Table, sides: tuple[Table, Table]) -> str:
    """Return an error of the merged spec that neither side has by itself; "" if there is none."""
    if merged in sides:
        return ""
    try:
        msgspec.convert(merged, TaskSpec)
    except msgspec.ValidationError as error:
        return str(error)
    errors = _list_errors(merged)
    known = {message for side in sides for _, message in _list_errors(side)} if errors else set()
    new = (f"{pointer[1:].replace('/', '.')}: {message}" for pointer, message in errors if message not in known)
    return next(new, "")


def _list_errors(spec: Table) -> list[tuple[str, str]]:
    """Return the errors that a submit would find in a spec, assuming that the mesh has everything that it names.

    With that assumption, the answer is the same on every node.
    """
    words = frozenset(text for _, text in walk_texts(spec))
    context = SpecContext(
        roots={split_path(word)[0]: True for word in words},
        secrets=words,
        programs=words,
        nodes=words,
        voters=MIN_PAUSE_REPLICAS,
    )
    unbound = msgspec.json.decode(msgspec.json.encode(spec))  # the check changes its input
    sinks = unbound.get("sink", [])
    for table in sinks if "sites" in spec else (unbound.get("source", {}), *sinks):
        for key in CONNECTION_KEYS:
            table.pop(key, None)
    try:
        SpecChecker(_load_own_plugins(), context).check_task_object(unbound)
    except InvalidSpec as error:
        return [(item.pointer, item.message) for item in error.items]
    return []


@functools.cache
def _load_own_plugins() -> Registry:
    """Load only the built-in plugins, because some replicas may lack the plugins of other packages."""
    return Registry.from_entry_points(importlib.metadata.distribution(OWN_PACKAGE).entry_points)
