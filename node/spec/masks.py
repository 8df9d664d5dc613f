"""Tells from a spec which fields it masks or drops, without loading a plugin.

Positions and cursors come from before the transforms, so the API conceals those that may hold a hidden value.

The masks and dropped fields of an edit that lost a conflict are carried over to the transforms that won.
They are added as further steps at the end, so the steps of the winner see the records that they were written for.
A name that does not bind there stops the table, as any other name does.

A Python function or a transform of another package may hide fields too, and a replica cannot tell which. So these are
carried over as they are, and so is a `schema` that discards fields. Such a step keeps its position if the steps before
it are the same in both lists, because the winner may rename the fields that it looks for.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.effective import may_have_key
from node.spec.functions import get_function_name
from node.spec.streams import choose_cursor_field, list_all_transforms, merge_stream_rules
from plugins.catalog.traits import get_traits
from state.facts import HIDDEN_VALUE

DROP = "drop"
_WORD = re.compile(r'"[^"]+"|\w+')
_STRENGTH = {"last4": 1, "hash": 2, "redact": 2, DROP: 3}


@dataclass
class _Protections:
    """The fields that a list of `fields` transforms masks, drops, renames or adds in one stream.

    Fields are named as in the source.
    """

    hidden: dict[str, str] = field(default_factory=dict)
    """Field -> the method of its mask, or `DROP`."""
    kept: set[str] | None = None
    renamed: dict[str, str] = field(default_factory=dict)
    added: set[str] = field(default_factory=set)
    computed: dict[str, set[str]] = field(default_factory=dict)
    """Computed field -> the fields that it may read. All words of its expression count, so no parser is needed."""
    flatten: str = ""
    mask_key: Any = None

    def add_step(self, step: PluginTable) -> None:
        """Add the effects of the next `fields` step, whose options use the names that the earlier steps have left."""
        sources = {new: old for old, new in self.renamed.items()}
        for name, text in step.get("compute", {}).items():
            words = {word.strip('"') for word in _WORD.findall(text)}
            self.computed[sources.get(name, name)] = {sources.get(word, word) for word in words}

        for name, method in {**step.get("mask", {}), **dict.fromkeys(step.get("drop", ()), DROP)}.items():
            if not self.hides(sources.get(name, name), method):
                self.hidden[sources.get(name, name)] = method
        if step.get("keep"):
            kept = {sources.get(name, name) for name in (*step["keep"], *step.get("compute", ()))}
            self.kept = kept if self.kept is None else self.kept & kept
            self.added &= kept

        self.renamed |= {sources.get(old, old): new for old, new in step.get("rename", {}).items()}
        self.added.update(step.get("set", ()))
        self.flatten = self.flatten or step.get("flatten", "")
        self.mask_key = step.get("mask_key", self.mask_key)

    def hides(self, name: str, method: str) -> bool:
        """Check whether the field is hidden at least as well as by this method."""
        if self.kept is not None and name not in self.kept:
            return True
        return name in self.hidden and _STRENGTH[self.hidden[name]] >= _STRENGTH[method]

    def list_new_fields(self) -> set[str]:
        """List the computed fields that do not read a field of their own name."""
        return {name for name, inputs in self.computed.items() if name not in inputs}

    def list_derived_fields(self, name: str) -> list[str]:
        """List a field, and the computed ones that may show its value."""
        names = [name]
        for known in names:
            names += [other for other, inputs in self.computed.items() if known in inputs and other not in names]
        return names

    def get_final_name(self, name: str) -> str:
        return self.renamed.get(name, name)


def may_hide_values(specs: bytes) -> bool:
    """Check quickly whether encoded specs may mask or drop fields, which is the case if any has a transform."""
    return may_have_key(specs, "transform")


def hides_values(spec: TaskSpec) -> bool:
    return bool(spec.transform or spec.streams) and any(map(_is_hiding_step, list_all_transforms(spec)))


def hides_cursor(spec: TaskSpec, stream: str) -> bool:
    """Check whether the cursor of a stream may hold a value that a transform masks or drops.

    Without a cursor field, the cursor is the source's position, which may contain any field.
    """
    name = choose_cursor_field(spec, merge_stream_rules(spec, stream))
    return hides_field(spec, stream, name) if name else hides_values(spec)


def hides_field(spec: TaskSpec, stream: str, name: str) -> bool:
    """Check whether a transform may mask or drop a field of the source."""
    rule = merge_stream_rules(spec, stream)
    steps = [*spec.transform, *rule.transform] if stream else list_all_transforms(spec)
    steps = [step for step in steps if not stream or step.get("stream", "") in ("", stream)]

    for index, step in enumerate(steps):
        if not get_traits(step).is_declarative or "." in name:  # its later name is unknown
            return any(map(_is_hiding_step, steps[index:]))
        if name in (*step.get("mask", ()), *step.get("drop", ())) or name not in (_get_kept_fields(step) or [name]):
            return True
        name = step.get("rename", {}).get(name, name)
    return False


def conceal_position(spec: TaskSpec, position: Any) -> Any:
    """Return a position as it is shown to users: concealed if the task hides any field.

    Only the source knows which fields a position contains.
    """
    return HIDDEN_VALUE if position is not None and hides_values(spec) else position


def conceal_cursor(spec: TaskSpec, stream: str, cursor: Any) -> Any:
    """Return a cursor as it is shown to users: concealed if it may hold a hidden value."""
    return HIDDEN_VALUE if cursor is not None and hides_cursor(spec, stream) else cursor


def _is_hiding_step(step: PluginTable) -> bool:
    """Check whether a transform may mask or drop fields. A transform of another package always may."""
    is_foreign = not (get_traits(step).is_declarative or get_traits(step).runs_function)
    return is_foreign or bool(_get_kept_fields(step)) or any(map(step.get, ("mask", "drop", "masks")))


def _get_kept_fields(step: PluginTable) -> list[str] | None:
    """Return the only fields that pass a built-in step, if it lists them."""
    return step.get("fields" if step.get("new_fields") == "discard" else "keep")


def keep_masks(winner: list[PluginTable], loser: list[PluginTable], base: list[PluginTable]) -> list[PluginTable]:
    """Return the transforms of the edit that won a conflict, plus steps that hide what only the other edit hides.

    `winner` and `loser` are the transforms of the two concurrent edits, and `base` those before both.
    """
    masking = {step["function"] for step in loser if get_traits(step).runs_function and step.get("masks")}
    steps = [step | {"masks": True} if get_function_name(step) in masking else step for step in winner]
    for index, step in enumerate(loser):
        if not _is_carried_over(step, winner, base):
            continue
        if steps[:index] == loser[:index]:
            steps.insert(index, step)
        else:
            steps += [*_list_missing_steps(steps, loser[:index]), step]
    return steps + _list_missing_steps(steps, loser)


def get_mask_secret(step: PluginTable) -> str:
    """Return the name of the secret with which a transform hashes; "" if there is none."""
    return step["mask_key"]["secret"] if get_traits(step).edits_fields and step.get("mask_key") else ""


def list_mask_secrets(steps: Iterable[PluginTable]) -> list[str]:
    return sorted(set(map(get_mask_secret, steps)) - {""})


def has_unknown_masks(transforms: list[PluginTable]) -> bool:
    """Check whether a `fields` transform has `compute`, `set` or `where`.

    These may hide values too, but `keep_masks` cannot tell that, and does not carry them over in a merge of edits.
    """
    return any(get_traits(step).edits_fields and step.keys() & {"compute", "set", "where"} for step in transforms)


def may_copy_values(merged: list[PluginTable], loser: list[PluginTable]) -> bool:
    """Check whether, after a merge of two edits, custom code may copy values that the overridden edit hides.

    That is so if `loser`, the transforms of that edit, hide fields, and `merged` has a function or a third party's
    transform that `loser` lacks. A replica cannot tell what such code does.
    """
    hides = any(step.keys() & {"mask", "drop", "keep", "masks"} for step in loser)
    return hides and any(not get_traits(step).is_declarative and step not in loser for step in merged)


def keep_exclusions(part: tuple[str, ...], winner: Any, loser: Any) -> Any:
    """Merge a setting that two concurrent edits have changed, so that what either excludes stays excluded.

    `part` is the setting's path in the spec. Returns `winner`, narrowed by the tables and columns that `loser` leaves
    out. If their lists of columns have none in common, that of `winner` stays.
    """
    if part[0] == "streams" and part[-1] == "skip":
        return True if loser is True else winner
    if part == ("source",):
        return _narrow_option(("source", "exclude"), winner, loser)
    if part == ("sink",) and len(winner) == len(loser):
        return [_narrow_option(("sink", "columns"), *tables) for tables in zip(winner, loser, strict=True)]

    if not isinstance(loser, list) or not isinstance(winner, list | None):
        return winner
    if part == ("source", "exclude"):
        return list(dict.fromkeys([*(winner or ()), *loser]))
    if part == ("sink", "columns") and loser:
        shared = [name for name in winner or loser if name in loser]
        return shared or winner
    return winner


def _narrow_option(part: tuple[str, str], winner: PluginTable, loser: PluginTable) -> PluginTable:
    value = keep_exclusions(part, winner.get(part[1]), loser.get(part[1]))
    return winner | {part[1]: value} if value else winner


def _is_carried_over(step: PluginTable, winner: list[PluginTable], base: list[PluginTable]) -> bool:
    """Check whether a transform of the edit that lost a conflict must be added to `winner`, as it may hide fields.

    It is left out if the winner calls the same function, or has edited the step and it does not declare `masks`.
    """
    # Steps with `mask`, `drop` and `keep` are merged field by field instead. A step that only declares its `fields`
    # hides the others only if it discards them.
    if get_traits(step).edits_fields or (get_traits(step).limits_fields and step.get("new_fields") != "discard"):
        return False
    function = get_function_name(step)
    if step in winner or (function and function in map(get_function_name, winner)):
        return False
    is_edited = step in base and any(other["plugin"] == step["plugin"] and other not in base for other in winner)
    return bool(step.get("masks")) or not is_edited


def _list_missing_steps(winner: list[PluginTable], loser: list[PluginTable]) -> list[PluginTable]:
    """List the `fields` transforms to append to `winner`, so that it hides all that those in `loser` hide."""
    steps = list[PluginTable]()
    for stream in sorted({step.get("stream", "") for step in loser if get_traits(step).edits_fields}):
        if options := _build_missing_options(_trace_fields(winner + steps, stream), _trace_fields(loser, stream)):
            steps.append({"plugin": "fields", **options, **({"stream": stream} if stream else {})})
    return steps


def _trace_fields(steps: list[PluginTable], stream: str) -> _Protections:
    protections = _Protections()
    for step in steps:
        if get_traits(step).edits_fields and step.get("stream", "") in ("", stream):
            protections.add_step(step)
    return protections


def _find_missing_methods(winner: _Protections, loser: _Protections) -> dict[str, str]:
    """Map the fields that only the loser hides, and those that the winner computes from them, to the loser's method.

    The fields have the names that they have after the winner's steps.
    """
    missing = {}
    for hidden, method in sorted(loser.hidden.items()):
        if winner.hides(hidden, method) or hidden in loser.added:
            continue
        for name in winner.list_derived_fields(hidden):
            if not winner.hides(name, method):
                missing[winner.get_final_name(name)] = method
    return missing


def _build_missing_options(winner: _Protections, loser: _Protections) -> PluginTable:
    """Return the options of a `fields` transform that hides what `loser` hides and `winner` does not; else `{}`."""
    missing = _find_missing_methods(winner, loser)
    masked = {name: method for name, method in missing.items() if method != DROP}
    dropped = [name for name, method in missing.items() if method == DROP]
    options: PluginTable = {"mask": masked, "drop": dropped}

    # The loser's `keep` leaves out fields that the winner lets through.
    if loser.kept is not None and (winner.kept is None or not winner.kept <= loser.kept):
        shared = loser.kept - loser.added - (loser.list_new_fields() - winner.computed.keys())
        kept = {winner.get_final_name(name) for name in shared if not winner.hides(name, DROP)}
        # An empty list would keep every field.
        options["keep"] = sorted((kept - set(options.pop("drop"))) | winner.added) or sorted(loser.kept)
        options["mask"] = {name: method for name, method in options["mask"].items() if name in options["keep"]}

    if "hash" in options["mask"].values():
        options["mask_key"] = loser.mask_key
    if any(options.values()) and not winner.flatten:
        options["flatten"] = loser.flatten
    return {name: value for name, value in options.items() if value}
