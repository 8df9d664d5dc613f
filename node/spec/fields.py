"""Checks that the transforms leave the fields that a sink needs."""

import functools
from collections.abc import Callable, Iterator, Sequence

from collect_node._plugin.changes import CHANGE_FIELDS, SEQUENCE, TABLE
from collect_node.plugin import Transform
from collect_node.schema.spec import PluginTable
from node.spec.problems import SpecProblems, redact_value
from plugins.shared.options.decoding import decode_options

FIELD_OPTIONS = ("key", "partition", "columns", "types")
"""The options of sinks that name fields. In `partition`, a time unit may follow the name."""

TransformStep = Callable[[str], str]
"""`Transform.source_field` with the options of one transform."""


def build_step(plugin: type[Transform], table: PluginTable) -> TransformStep:
    """Bind the options of a transform that has no errors."""
    options = decode_options(plugin.Options, {key: value for key, value in table.items() if key != "plugin"})
    return functools.partial(plugin.source_field, options)


def check_fields(steps: Sequence[TransformStep], sink: PluginTable, pointer: str, problems: SpecProblems) -> None:
    """Report the fields that a sink needs and that no record has any more."""
    for option, field in list_needed_fields(sink):
        try:
            if field not in (*CHANGE_FIELDS, SEQUENCE, TABLE):  # a change gets these after the transforms
                _trace_field(steps, field)
        except LookupError as error:
            problems.add(
                f"{pointer}/{option}",
                f"names the field {redact_value(field)!r}, which {error.args[0]}",
                value=field,
                remedy="name a field that the rows have after the transforms",
            )


def list_needed_fields(sink: PluginTable) -> Iterator[tuple[str, str]]:
    """Yield each option of a sink that names a field, with that name."""
    if "replace_by" in sink and "partition" not in sink and sink["replace_by"]:
        yield "replace_by", sink["replace_by"]
    for option in FIELD_OPTIONS:
        if option not in sink or not isinstance(sink[option], list | dict):
            continue
        for name in sink[option]:
            if isinstance(name, str):
                # A partition may be written as FIELD:UNIT.
                yield option, (name.rpartition(":")[0] or name) if option == "partition" else name


def _trace_field(steps: Sequence[TransformStep], field: str) -> None:
    """Follow a field back to the source. Raises LookupError if a transform takes it away."""
    for source_field in reversed(steps):
        if not (field := source_field(field)):
            return
