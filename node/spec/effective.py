"""Decodes stored specs, and derives where a run starts and which ranges it collects."""

import hashlib
import re
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec

from collect_node._data import ordering
from collect_node._data.nesting import check_json_depth
from collect_node._data.spelling import spell_like
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node._plugin.time_zones import UTC, normalize_zone
from collect_node.plugin import Plugin
from collect_node.schema.spec import (
    NO_SINKS,
    NO_SOURCE,
    PLAIN_DEFAULTS,
    Expectations,
    Limits,
    PlacementSpec,
    PluginTable,
    Retry,
    TaskSpec,
)
from node.spec.due import DUE_MARK, uses_due
from plugins.catalog.capabilities import BUFFER_SINK, DefaultsToUtc
from plugins.catalog.traits import get_traits
from state.coverage import Interval, find_gaps
from state.facts import CommandFact, Fact, RunFact, SubmitPart

_decode = msgspec.json.Decoder(TaskSpec).decode

_RECURRING_KEY = re.compile(rb'"(?:schedule|after|sites)":')
_ANYWHERE = PlacementSpec()
_NO_DEFAULTS = TaskSpec().defaults
_DATABASE_URL = re.compile(r"([\w+]+://)([^/?]*@)?([^?]*)(?:\?(.*))?")
_PLACE_PARAMETERS = ("database", "db", "socket")

MAX_CACHED_SPECS = 256
"""Number of decoded specs that are cached. That is enough for the submits that wait for a disk at the same time."""
MAX_CACHED_BYTES = 8192
"""The size of the largest spec that is cached. A decoded spec may take thirty times its size in memory."""
_recent = OrderedDict[bytes, TaskSpec]()


def decode_spec(raw: bytes) -> TaskSpec:
    """Decode a stored spec. Callers share the result, so do not change it, and do not give it to a plugin."""
    return _recent.get(raw) or _cache_spec(raw, _decode(raw))


def cache_checked_spec(raw: bytes, checked: TaskSpec) -> None:
    """Cache a spec that was just checked, so that `decode_spec` need not decode its canonical form `raw`.

    Its options are sorted as they are in `raw`. Some specs are not cached, such as large ones and those with
    `[streams]`.
    """
    if checked.source is NO_SOURCE:  # a copy of that default would be encoded
        return
    if not _may_have_nan_or_infinity(raw) and not checked.streams:
        tables = {"source": checked.source, "sink": checked.sink, "transform": checked.transform}
        fields = msgspec.structs.asdict(checked) | msgspec.to_builtins(tables, order="deterministic")
        _cache_spec(raw, TaskSpec(**fields))


def _may_have_nan_or_infinity(raw: bytes) -> bool:
    """Check without decoding whether a canonical spec may have held NaN or infinity, which JSON encodes as null.

    A wrong True only means that the spec is decoded later instead of being cached now.
    """
    return b"null" in raw


def _cache_spec(raw: bytes, spec: TaskSpec) -> TaskSpec:
    if len(raw) > MAX_CACHED_BYTES:
        return spec
    _recent.pop(raw, None)  # it becomes the newest
    if len(_recent) >= MAX_CACHED_SPECS:
        _recent.popitem(last=False)
    _recent[raw] = spec
    return spec


def may_have_key(encoded: bytes, key: str) -> bool:
    """Check cheaply whether canonical specs can have a key with this name, at any depth.

    A bulk submit asks this for each task, and searching a spec is several times faster than decoding it. False is
    certain, because the canonical form escapes no letter. True is not: a value or a column may have that name. So use
    it only to skip work that would be harmless.
    """
    return b'"%b"' % key.encode() in encoded


def contains_placeholder(encoded: bytes, placeholder: str) -> bool:
    """Check whether any string or key in a canonical spec contains a placeholder, such as `{stream}`, or its start.

    This runs for each task, and searching the JSON is much faster than walking all decoded options. The answer is
    exact: outside of strings, JSON never has a letter after a brace.
    """
    return placeholder.encode() in encoded


def is_recurring_spec(raw: bytes) -> bool:
    """Check whether a schedule, other tasks, sites or `collect run` start the runs of a task, and not its submit.

    `raw` is its canonical spec, which in most cases need not be decoded.
    """
    return _RECURRING_KEY.search(raw) is not None and decode_spec(raw).is_recurring


def can_queue_in_bulk(spec: TaskSpec) -> bool:
    """Check whether a task is simple enough for a bulk group, in which a steward queues many tasks as one entry.

    The task must have a single run, and the steward must have nothing to decide but when and where that run starts.
    """
    if spec.is_recurring or spec.after_batch is not None:
        return False
    if spec.steps or spec.mode != "full" or spec.on_partition == "pause" or spec.prefers_majority:
        return False
    # Only a steward checks the other expectations.
    if spec.expect != Expectations(records=spec.expect.records, dismiss=spec.expect.dismiss):
        return False
    if spec.streams or spec.targets or spec.placement != _ANYWHERE:
        return False

    for table in (spec.source, *spec.sink):
        if "placement" in table or "program" in table:
            return False
    if DUE_MARK in f"{spec.source}{spec.transform}":  # only a run of its own records its due time
        return False
    return STREAM_PLACEHOLDER not in str(spec.sink)


def require_sections(specs: Iterable[TaskSpec]) -> None:
    """Raise msgspec.ValidationError unless each stored spec has a source and sinks, or else steps alone."""
    for spec in specs:
        lacks_source = spec.source is NO_SOURCE
        lacks_sinks = spec.sink is NO_SINKS
        if lacks_source != lacks_sinks or (lacks_source and not spec.steps):
            raise msgspec.ValidationError("it needs `source` and `sink`, or only `steps`")


def validate_fact(fact: Fact) -> None:
    """Refuse a fact whose spec, or change to a spec, no node could run.

    Raises msgspec.DecodeError, ValueError or RecursionError.
    """
    if isinstance(fact, SubmitPart):
        decode = decode_spec if len(fact.specs) == 1 else _decode
        specs = set(fact.specs)  # many are equal
        for spec in specs:
            check_json_depth(spec)
        require_sections(map(decode, specs))
    elif isinstance(fact, CommandFact):
        _validate_command(fact.arguments)
    elif isinstance(fact, RunFact) and fact.spec:
        check_json_depth(fact.spec)
        require_sections([decode_spec(fact.spec)])


def _validate_command(arguments: dict[str, Any]) -> None:
    for spec in (arguments.get("spec"), arguments.get("base") or None):
        if isinstance(spec, bytes):
            check_json_depth(spec)
            require_sections([decode_spec(spec)])
    for name, shape in (("limits", Limits()), ("retry", Retry())):
        if isinstance(changes := arguments.get(name), dict):
            merge_section(shape, changes)


class LostChange(NamedTuple):
    """A change to a task that has lost against a concurrent edit.

    Attributes:
        part: The dotted path of the changed part.
        value: The value that was lost; None if the change removed the part.
        at_ms: The time of the edit that has lost.
        kept: The value that the part has got instead.
        kept_ms: The time of the edit that has won.

    """

    part: str
    value: Any
    at_ms: int
    reason: str
    kept: Any = None
    kept_ms: int = 0


class EffectiveSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A task's spec with the user's later changes applied. `submitted` is the spec without them."""

    raw: bytes
    submitted: bytes
    spec: TaskSpec
    priority: int
    limits: Limits
    retry: Retry
    revision: int = 0
    generation: int = 0
    lost: tuple[LostChange, ...] = ()

    @property
    def starts_itself(self) -> bool:
        """Whether `schedule`, `after` or the sites start the runs, instead of the submit."""
        return self.spec.is_recurring

    @property
    def is_continuous(self) -> bool:
        """Whether a run waits for new records without end."""
        return self.spec.source.get("idle_timeout") == "never"

    @property
    def is_one_off(self) -> bool:
        """Whether the task has a single run, which ends by itself."""
        return not (self.spec.is_recurring or self.is_continuous)

    @property
    def uses_due(self) -> bool:
        """Whether a run fills its due time into the spec."""
        return contains_placeholder(self.raw, DUE_MARK) and uses_due(self.spec)

    @property
    def current(self) -> TaskSpec:
        """The spec as it is now."""
        return msgspec.structs.replace(self.spec, priority=self.priority, limits=self.limits, retry=self.retry)

    def compute_fingerprint(self) -> str:
        """Hash the definition of an edited task: its spec, and its generation, which grows when it starts over.

        The priority, the limits and the retry policy are left out, because a change of these applies to a run in
        progress. So is the description. Returns "" for the definition that was submitted, so a task that is never
        edited stores nothing.
        """
        if not self.revision:
            return ""
        data = _encode_fixed_parts(self.spec, self.generation)
        if data == _encode_fixed_parts(decode_spec(self.submitted), 0):
            return ""
        return hashlib.blake2b(data, digest_size=6).hexdigest()

    def restore_for_run(self, fact: RunFact) -> "EffectiveSpec":
        """Return the definition with which the open run of this fact began."""
        raw = fact.spec or self.submitted
        return msgspec.structs.replace(
            self, raw=raw, spec=decode_spec(raw), revision=fact.revision, generation=fact.generation
        )


def _encode_fixed_parts(spec: TaskSpec, generation: int) -> bytes:
    fixed = msgspec.structs.replace(spec, priority=0, limits=Limits(), retry=Retry(), description="")
    # Defaults, whether stated or chosen by the node, change nothing that a run in progress does.
    fixed.defaults = _NO_DEFAULTS
    for key, plain in PLAIN_DEFAULTS.items():
        if getattr(fixed, key) == plain:
            setattr(fixed, key, None)
    return msgspec.json.encode((generation, fixed), order="deterministic")


def merge_section(base: Any, changes: dict[str, Any]) -> Any:
    return msgspec.convert(msgspec.to_builtins(base) | changes, type(base))


def list_sources(spec: TaskSpec) -> list[PluginTable]:
    """Return the source of a task, followed by the source of its list of targets if it has one."""
    return [spec.source, spec.targets.source] if spec.targets and spec.targets.source else [spec.source]


def has_placed_sides(spec: TaskSpec) -> bool:
    return "placement" in spec.source or any("placement" in sink for sink in spec.sink)


def get_placement(spec: TaskSpec, table: PluginTable) -> PlacementSpec:
    """Return the placement of the source or a sink: its own, or else the task's."""
    try:
        return msgspec.convert(table["placement"], PlacementSpec) if "placement" in table else spec.placement
    except msgspec.ValidationError:  # only while it is being checked
        return spec.placement


def has_keys_in_all_sinks(spec: TaskSpec) -> bool:
    return bool(spec.sink) and all(sink.get("key") for sink in spec.sink)


UNLISTED_KEYS = "only the keys of an SQL table or a MongoDB collection can be listed"
FULL_RUN_REMEDY = "remove on_delete here, and set it in a run that reads all rows"
"""A reason why `on_delete` cannot work in an incremental run, and the remedy for all such reasons."""


def deletes_rows(sink: PluginTable) -> bool:
    """Check whether an upsert removes or marks the rows that the source no longer has."""
    if sink.get("plugin") == BUFFER_SINK:
        return bool(sink.get("deletes_rows"))
    return sink.get("on_delete") not in (None, "keep")


def keeps_rows(sink: PluginTable) -> bool:
    """Check for `on_delete = "keep"`, with which an upsert keeps even the rows that fail the task's filter now."""
    return bool(sink.get("keeps_rows")) if sink["plugin"] == BUFFER_SINK else sink.get("on_delete") == "keep"


def drop_operational_options(plugin: type[Plugin] | None, table: PluginTable) -> PluginTable:
    """Return the options of a plugin, without those that do not affect the result."""
    if "placement" in table:
        table = {name: value for name, value in table.items() if name != "placement"}
    if plugin is None:
        return table
    if isinstance(url := table.get("url"), str):
        table = {**table, "url": _drop_login_settings(url, plugin.operational_options)}
    if issubclass(plugin, DefaultsToUtc) and normalize_zone(str(table.get("timezone"))) == UTC:
        table = {name: value for name, value in table.items() if name != "timezone"}
    return _drop_keys(table, plugin.operational_options, "")


def _drop_keys(table: PluginTable, dropped: frozenset[str], prefix: str) -> PluginTable:
    """Remove the keys with these dotted names, and the tables that have no other keys."""
    kept = {}
    for name, value in table.items():
        path = prefix + name
        if isinstance(value, dict) and any(key.startswith(f"{path}.") for key in dropped):
            if rest := _drop_keys(value, dropped, f"{path}."):
                kept[name] = rest
        elif path not in dropped:
            kept[name] = value
    return kept


def _drop_login_settings(url: str, dropped: frozenset[str]) -> str:
    """Remove the user and the driver's parameters from the URL of a database, unless they choose the database.

    Each is removed only if `dropped` has its name, "url.user" or "url.parameters".
    """
    if (parts := _DATABASE_URL.fullmatch(url)) is None:
        return url
    scheme, user, place, query = parts.groups("")
    if "url.user" in dropped and (place.partition("/")[2] or not scheme.startswith("postgres")):
        user = ""  # PostgreSQL's default database has the name of the user
    if "url.parameters" in dropped:
        query = "&".join(pair for pair in query.split("&") if pair.partition("=")[0] in _PLACE_PARAMETERS)
    return f"{scheme}{user}{place}?{query}" if query else scheme + user + place


COMPONENTS_SUFFIX = " with components.py"


def get_program_name(table: PluginTable) -> str | None:
    """Return the name of the program in `[exec]` that a source or a sink runs, or None.

    If it uses Python components, the name gets `COMPONENTS_SUFFIX`, because that needs a separate permission.
    """
    if "program" not in table or not get_traits(table).runs_program:
        return None
    return str(table.get("program")) + (COMPONENTS_SUFFIX if table.get("components") else "")


def compute_lower_bound(spec: TaskSpec, cursor: Any) -> tuple[Any, bool]:
    """Return where an incremental run starts reading, as `(value, inclusive)`. `cursor` is None for a first run."""
    section = spec.incremental
    assert section is not None
    if cursor is None:
        return section.start, True

    if not has_keys_in_all_sinks(spec):
        return cursor, False
    if lag := float(section.lag or 0):
        units = ordering.guess_units_per_second(cursor) or 1
        return spell_like(ordering.move_back(cursor, lag * units), cursor), True
    return cursor, True


def find_ranges_to_collect(spec: TaskSpec, covered: list[Interval], *, force: bool) -> list[Interval]:
    """Return the parts of the task's `[range]` that lie outside `covered`, or with `force` the whole range."""
    section = spec.range
    assert section is not None
    whole = [(section.from_, section.to)]
    return whole if force else find_gaps(whole, covered, ordering.to_sort_key)
