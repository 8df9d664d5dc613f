"""What the receiver does to everything that a site sends: it refuses what the task forbids, and adds `_site`."""

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from collect_node._data.types import NESTED_KINDS, parse_type
from collect_node._plugin.changes import CHANGE_FIELDS, SEQUENCE, TABLE
from collect_node._plugin.context import SITE, SOURCE_SITE, Scope
from collect_node.plugin import Batch, Columns, Permanent, Record, Schema
from collect_node.schema.spec import TaskSpec
from node.execution.remote.deliveries import SiteRun
from node.execution.stages.scoping import add_scope
from node.spec import streams
from node.spec.effective import keeps_rows
from plugins.catalog.registry import PluginRegistry
from plugins.catalog.traits import get_traits
from plugins.shared.encoding.batches import select_by_text
from plugins.shared.tables.scopes import add_scope_to_key

_CHANGE_FIELDS = frozenset({*CHANGE_FIELDS, SEQUENCE, TABLE})
MAX_FIELDS = 20_000
MAX_DEPTH = 100
"""The most fields of a batch, including those of nested types, and the most levels of a type."""


def add_site_to_key(key: Sequence[str]) -> tuple[str, ...]:
    return add_scope_to_key(key, SITE)


def add_site(batch: Batch, site: str) -> Batch:
    return add_scope(batch, Scope(SITE, site))


def select_site_rows(batch: Batch, site: str) -> Batch:
    """Return the rows of one site, from a batch that was read from a sink."""
    records = batch.records
    if isinstance(records, Columns) and SITE in records.table.column_names:
        return replace(batch, records=Columns(select_by_text(records.table, SITE, site)))
    return replace(batch, records=[record for record in records if record.get(SITE) == site])


def _list_fields(records: Sequence[Record]) -> Iterable[str]:
    if isinstance(records, Columns):
        return list(records.table.column_names)
    return set[str]().union(*records)


def _check_schema(schema: Schema) -> None:
    """Refuse the types that no source declares. Sinks build statements from them."""
    pending = [(field.type, 0) for field in schema.fields]
    for declared, depth in pending:
        pending += [(child.type, depth + 1) for child in declared.children]
        if len(pending) > MAX_FIELDS or depth > MAX_DEPTH:
            raise _build_refusal(f"more than {MAX_FIELDS:,} fields, or more than {MAX_DEPTH} levels of types")

        children = {"list": 1, "map": 2, "struct": len(declared.children)}.get(declared.kind, 0)
        is_known = declared.kind in NESTED_KINDS or _is_flat_kind(declared.kind)
        is_bounded = max(abs(declared.precision or 0), abs(declared.scale), abs(declared.length or 0) >> 20) < 1 << 13
        if not (is_known and is_bounded and children == len(declared.children)):
            raise _build_refusal(f"the type {str(replace(declared, children=()))!r:.100}")


def _is_flat_kind(kind: str) -> bool:
    try:
        return kind.isalnum() and len(kind) < 20 and parse_type(kind).kind == kind
    except ValueError:
        return False


def _matches_key(named: Sequence[str] | None, sent: Sequence[str]) -> bool:
    """Check the key of a site against that of the task, in which `_site` may also name a column of the source."""
    stored = set(add_site_to_key(sent))
    if named and SITE in named and SOURCE_SITE not in named:
        stored.discard(SOURCE_SITE)
    return not named or stored == set(add_site_to_key(named))


def _build_refusal(reason: str) -> Permanent:
    return Permanent(f"the task does not allow {reason}", code="forbidden")


class SiteRules:
    """Checks the runs and the batches of a site against the main mesh's own copy of the task. Raises Permanent.

    `earlier_specs`: the site may also deliver the streams of these, which it has buffered before an edit removed them.
    """

    def __init__(self, spec: TaskSpec, registry: PluginRegistry, earlier_specs: Sequence[TaskSpec] = ()) -> None:
        self._spec = spec
        self._registry = registry
        self._earlier_specs = [other for other in earlier_specs if other.source["plugin"] == spec.source["plugin"]]
        self._source = registry.get_source(spec.source["plugin"])
        self._label = streams.get_stream_label(spec.source, self._source)

    def check_run(self, run: SiteRun) -> None:
        """Check the stream, the modes and the key with which a site begins a run."""
        table = self._spec.sink[0]
        if run.stream:
            if not self._source.offers_streams or self._label not in ("", run.stream):
                raise _build_refusal(f"the table {run.stream!r}")
            self.check_stream(run.stream)
        # A stream has a label only if its name differs from another just in case, and then always this one.
        if run.label not in ("", f"{run.stream}_{streams.hash_stream_name(run.stream)}"):
            raise _build_refusal(f"the name {run.label!r} for the table {run.stream!r}")

        if run.task_mode not in (self._spec.mode, "full") or (run.changes and not self._source.captures_changes):
            suffix = " with changes" if run.changes else ""
            raise _build_refusal(f"a run in mode {run.task_mode!r}{suffix}")
        modes = self._registry.get_sink_traits(table).modes
        if run.mode not in {*modes, "append"} or (not run.stream and table.get("mode", run.mode) != run.mode):
            raise _build_refusal(f"the sink mode {run.mode!r}")
        self._check_key(run, modes)

    def _check_key(self, run: SiteRun, modes: Collection[str]) -> None:
        """Check the key of an upsert: against the sink's, or for one of several streams against its `[streams]` rule.

        `modes`: the write modes of the sink.
        """
        table = self._spec.sink[0]
        if not run.stream and run.mode == "upsert" and not _matches_key(table.get("key"), run.key):
            raise _build_refusal(f"the key {', '.join(run.key)}")

        rule = streams.merge_stream_rules(self._spec, run.stream)
        if run.stream and run.mode == "upsert" and not run.changes:
            mode = rule.mode if rule.mode in modes else table.get("mode") or run.mode
            if mode != run.mode or not _matches_key(rule.key, run.key):
                raise _build_refusal(f"an upsert with the key {', '.join(run.key)}")

    def check_batch(self, run: SiteRun, batch: Batch) -> None:
        """Check that the task allows the kind of changes, the stream, the types and the fields of a batch."""
        if batch.change is not None and not run.changes:
            raise _build_refusal("changes")
        if batch.removes and not self._may_remove_rows(run):
            raise _build_refusal("removing rows")
        has_content = batch.records or batch.schema.fields or (batch.change and batch.change.action)
        if not has_content:
            return

        if not (run.stream or self._label):  # otherwise the run or the task has fixed the stream
            self.check_stream(batch.stream)
        _check_schema(batch.schema)
        names = {*_list_fields(batch.records), *batch.schema.index_fields()}
        if len(names) > MAX_FIELDS:
            raise _build_refusal(f"more than {MAX_FIELDS:,} fields")

        names.discard(SITE)
        if self._source.captures_changes or self._source.compares_runs:
            names -= _CHANGE_FIELDS
        # The task and the batch may name the stream differently, so the rules for both names apply.
        for stream in {run.stream or self._label or batch.stream, run.stream or batch.stream}:
            self._check_fields(stream, names)

    def _may_remove_rows(self, run: SiteRun) -> bool:
        table = self._spec.sink[0]
        is_upsert = run.mode == "upsert" and not run.changes
        return is_upsert and self._registry.get_sink_traits(table).removes_rows and not keeps_rows(table)

    def name_stream(self, run: SiteRun, batch: Batch) -> Batch:
        """Give a batch the stream that was checked, if the sink chooses a table by the stream of the batch."""
        sink = self._registry.get_sink_traits(self._spec.sink[0])
        return replace(batch, stream=run.stream or self._label or batch.stream) if sink.separates_streams else batch

    def check_stream(self, name: str) -> None:
        if "{" in name and streams.has_placeholder(self._spec.sink[0]):  # the sink would fill in what it encloses
            raise _build_refusal(f"a brace in the name of the table {name!r}")
        if not self.accepts_table(name):
            raise _build_refusal(f"the table {name!r}; to deliver its rows, add it to the task again")

    def accepts_table(self, name: str) -> bool:
        """Check whether the task includes a table now, or did so before a recent edit."""
        return any(streams.selects_stream(spec, name, self._source) for spec in (self._spec, *self._earlier_specs))

    def selects_table(self, name: str) -> bool:
        """Check whether the task includes a table now."""
        return streams.selects_stream(self._spec, name, self._source)

    def _check_fields(self, stream: str, names: set[str]) -> None:
        """Apply each `schema` transform that lists its fields again: the site may have left it out."""
        tables = [*self._spec.transform, *streams.merge_stream_rules(self._spec, stream).transform]
        for index, table in enumerate(tables):
            is_policy = get_traits(table).limits_fields and table.get("fields") and table["new_fields"] != "evolve"
            if is_policy and table.get("stream", "").casefold() in ("", stream.casefold()):  # it may be the same table
                later = [streams.bind_transform(self._registry, step) for step in tables[index + 1 :]]
                # If the transform allows a field `_site` of the source, the site has sent it as `_source_site`.
                given = names - {SOURCE_SITE} if streams.may_have_field(SITE, table["fields"], later) else names
                if new := [name for name in given if not streams.may_have_field(name, table["fields"], later)]:
                    raise _build_refusal(f"the field {min(new)!r}, which its transform schema does not list")
