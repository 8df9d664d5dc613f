"""Derives information from a job and its task alone, without a plugin instance, a secret or a call to the node."""

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import msgspec

from collect_node._plugin.context import NO_SCOPE, SITE, TARGET, Scope
from collect_node._plugin.copies import CopyContext
from collect_node._plugin.data import Bookmark
from collect_node._plugin.faults import FULL_REFRESH
from collect_node._plugin.remedies import Rerun
from collect_node._plugin.tables import STREAM_PLACEHOLDER, choose_on_delete, rename_site_in_key
from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import Effect, Permanent, RunSummary, SinkContext, Source, Transform
from collect_node.schema.spec import PluginTable, TaskSpec
from node.base.clock import read_wall_ms
from node.core.protocol.jobs import LIST_HINT, Job, JobKind, JobStep
from node.execution.host.change_rules import choose_change_modes, holds_mirror
from node.execution.host.checkpoints import NO_CIPHER, CheckpointCipher
from node.spec.due import DUE_MARK, DueError, fill_due, list_filled_texts
from node.spec.effective import contains_placeholder, deletes_rows, has_keys_in_all_sinks, require_sections
from node.spec.masks import hides_values
from node.spec.streams import (
    bind_transform,
    get_stream_label,
    has_placeholder,
    list_all_transforms,
    merge_stream_rules,
    narrow_spec,
    trace_cursor_field,
)
from node.spec.tenant_grants import UPSTREAM
from plugins.catalog.capabilities import BUFFER_SINK, ReadsOffsets
from plugins.catalog.registry import PluginRegistry
from plugins.catalog.traits import get_traits, reserves_with_rate_key
from plugins.shared.tables.scopes import add_scope_to_key, name_main_task
from state.facts import split_shard_key

_decode = msgspec.json.Decoder(TaskSpec).decode


class UsedKey(msgspec.Struct, frozen=True, array_like=True):
    """Identifies the mask key with which the rows of a table were hashed.

    Attributes:
        secret: The name of the secret that holds the key.
        reset: A number that rises each time the user asks to load the table again.
        check_value: A digest that shows whether the value of the key has changed.

    """

    table: str
    secret: str
    reset: int
    check_value: str


@dataclass
class BufferStatus:
    """The status that the buffer of a site has reported when a job opened its shard.

    Attributes:
        is_reload: Whether the task has started over only to read all rows again.
        is_unpublished: Whether the sink in the main mesh has not yet confirmed that it has published a run.
        mask_keys: The mask keys in use, by table and secret. The job adds its own, and each commit stores them.

    """

    is_reload: bool = False
    is_unpublished: bool = False
    mask_keys: dict[tuple[str, str], UsedKey] = field(default_factory=dict)


def get_task_source(spec: TaskSpec, registry: PluginRegistry) -> type[Source]:
    """Return the class of a task's source. If its targets form one result, that is a wrapper of the named plugin."""
    if spec.has_one_result:
        from node.execution.host.one_result import OneResultSource  # most copies start faster without it

        return OneResultSource
    return registry.get_source(spec.source["plugin"])


class JobInfo(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Information about one job and its task, which does not change while the job runs."""

    job: Job
    registry: PluginRegistry
    task_spec: TaskSpec
    """The whole task, with the due time of the run filled in."""
    spec: TaskSpec
    """The task with the settings of this job's stream."""
    source: str
    """The name of the source plugin."""
    stream_name: str
    """The name of the stream to which the job is narrowed; "" unless it handles one of several streams."""
    stream: str
    """`stream_name`, or else the option `stream` of the source."""
    captures_changes: bool
    writes_to_buffer: bool
    """Whether the task runs at a site for the main mesh, so that its sink is the buffer of the node."""

    @functools.cached_property
    def source_class(self) -> type[Source]:
        """The class of the source plugin. It is imported on first use, because some jobs use only a sink."""
        return get_task_source(self.spec, self.registry)

    @functools.cached_property
    def undated(self) -> "JobInfo":
        """This job with `{due}` in place of its date, for the digests by which another date is the same job."""
        if not self.job.undated_spec:
            return self
        template = decode_job_spec(self.job.undated_spec)
        # A task with targets has filled their values into its other sections, and these must stay.
        sections = {str(dated.path[0]) for dated in list_filled_texts(template)}
        if self.task_spec.targets is None:
            sections.discard("targets")
        spec = msgspec.structs.replace(self.task_spec, **{name: getattr(template, name) for name in sections})
        return read_job_info(msgspec.structs.replace(self.job, spec=msgspec.json.encode(spec)), self.registry)

    @property
    def source_step(self) -> JobStep:
        return JobStep("source", self.source)

    def name_sink_step(self, index: int) -> JobStep:
        return JobStep("sink", self.spec.sink[index]["plugin"])

    @property
    def stream_label(self) -> str:
        return get_stream_label(self.spec.source, self.source_class)

    @property
    def scope(self) -> Scope:
        """The target or the site whose rows the job writes in a shared sink table; `NO_SCOPE` if there is none."""
        job = self.job
        if job.target:
            return Scope(TARGET, job.target)
        return Scope(SITE, job.site) if job.site else NO_SCOPE

    def bind_transforms(self, table: str | None = None) -> list[tuple[type[Transform], Any]]:
        """Return the class and the options of each transform. `table`: add those that `[streams]` has for it."""
        steps = self.spec.transform if table is None else list_table_transforms(self.spec, table)
        return [bind_transform(self.registry, step) for step in steps]

    @property
    def needs_encryption(self) -> bool:
        """Whether the job must encrypt the positions that its sinks store, because the task hides a field.

        The buffer of a site takes plain positions, and encrypts them itself before they leave the site.
        """
        return hides_values(self.task_spec) and not self.writes_to_buffer

    @functools.cached_property
    def checkpoints(self) -> CheckpointCipher:
        if not (key := self.job.checkpoint_key):
            return NO_CIPHER
        keeps_log_in_sink = self.job.run_policy.keeps_state_in_sink and self.follows_log
        return CheckpointCipher(
            key=key,
            encrypts=self.needs_encryption,
            spares_log=keeps_log_in_sink and self.source_class.declares_fields,
            refresh=self.suggest_rerun(stream=self.stream_name),
        )

    @property
    def names(self) -> tuple[str, ...]:
        """The plugin names of the source and the sinks."""
        return (self.source, *[str(sink["plugin"]) for sink in self.spec.sink])

    @property
    def follows_log(self) -> bool:
        """Whether the task is a change stream, which follows the log of a database.

        Unlike `captures_changes`, this is also true in the jobs that erase records or replay dead letters.
        """
        return self.spec.mode == "incremental" and self.source_class.captures_changes

    @property
    def replayable(self) -> bool:
        """Whether the source can be read again from an earlier position."""
        return bool(self.job.replay) or self.source_class.replayable

    @property
    def needs_rate_limit(self) -> bool:
        """Whether the job begins with a rate limit that the pipeline must apply to each record."""
        return bool(self.job.rate) and self.counts_records

    @property
    def counts_records(self) -> bool:
        """Whether a rate limit would apply to each record: the job is no replay, and its source does not apply it."""
        return not (self.job.replay or self.counts_requests)

    @property
    def counts_requests(self) -> bool:
        """Whether the source applies the rate to its requests, or to the calls of its function."""
        if self.source_class.limits_own_rate:
            return True
        return bool(self.spec.limits.rate_key) and reserves_with_rate_key(self.spec.source)

    @property
    def sibling_group(self) -> str:
        """The name that the job shares with others that read similar inputs; see `InternalContext.sibling_group`."""
        job = self.job
        if job.batch is not None:
            return f"batch {job.batch.name}"
        has_siblings = job.target or job.hints.get(LIST_HINT) or job.mode == "range"
        return f"{name_main_task(job.key.task)} {self.stream_name}" if has_siblings else ""

    def describe_run(self) -> dict[str, Any]:
        """Return the fields of a source's `InternalContext` that differ among the leases of one shape."""
        job = self.job
        return {
            "sibling_group": self.sibling_group,
            "task_batch": job.batch.name if job.batch else "",
            "load_time": datetime.fromtimestamp(job.load_ms / 1000, UTC) if job.load_ms else None,
        }

    @property
    def discards_records(self) -> bool:
        """Whether nothing stores, transforms, counts or shows the records of the job."""
        spec = self.spec
        is_preview = self.job.key.kind == JobKind.TRY
        if is_preview or spec.transform or spec.expect.records or spec.mode != "full":
            return False
        return all(get_traits(sink).is_synthetic for sink in spec.sink)

    @property
    def can_discard_run(self) -> bool:
        """Whether a new run can take the place of an unpublished one without storing a record twice."""
        sinks = [(table, self.registry.get_sink_traits(table)) for table in self.spec.sink]
        return all((table.get("mode") == "upsert" and not sink.is_log) or sink.stages_runs for table, sink in sinks)

    @property
    def passes_rows_on(self) -> bool:
        """Whether others see each row that a sink gets, also a repeated one, as with a webhook or a queue."""
        sinks = map(self.registry.get_sink_traits, self.spec.sink)
        return not self.can_discard_run or any(sink.effect is Effect.AT_LEAST_ONCE for sink in sinks)

    @property
    def has_typed_sinks(self) -> bool:
        """Whether all sinks take columns and typed values."""
        return all(self.registry.get_sink_traits(table).typed for table in self.spec.sink)

    @property
    def runs_code(self) -> bool:
        """Whether a transform is not `typed`, as a user's Python function is, and so needs each value in exact form."""
        tables = list_all_transforms(self.spec)
        return bool(tables) and not all(self.registry.get_transform(str(table["plugin"])).typed for table in tables)

    @property
    def keeps_state(self) -> bool:
        """Whether a run depends on what earlier runs have collected."""
        return self.task_spec.mode != "full" or self.source_class.compares_runs

    @property
    def byte_quota(self) -> int | None:
        """The lower of the tenant's quotas `storage` and `bytes_per_day`, or None if it has neither."""
        if (policy := self.job.policy) is None:
            return None
        quotas = (policy.storage, policy.bytes_per_day)
        return min((quota for quota in quotas if quota is not None), default=None)

    def suggest_rerun(self, action: str = FULL_REFRESH, stream: str = "", *, all_targets: bool = False) -> Rerun:
        """Return the remedy, for a message, that tells the user how to run the task again with this `action`.

        In the job of a target it names only that target, unless `all_targets` is set. The task of a site is run from
        the main mesh.
        """
        spec = self.spec
        tenant = f" --tenant {spec.tenant}" if spec.name and spec.tenant not in ("default", UPSTREAM) else ""
        task = spec.name or (name_main_task(self.job.key.task) if self.job.target else self.job.key.task)
        if self.job.target and not all_targets and action != "accept-new":
            return Rerun(action, f"{task}{tenant}", is_whole=True, target=self.job.target)
        at_site = spec.tenant == UPSTREAM and action != "accept-new"
        has_range = spec.range is not None
        return Rerun(action, f"{task}{tenant}", (stream,) if stream else (), at_site, has_range=has_range)

    def suggest_reload(self) -> Rerun:
        """Return the remedy that reads all rows again: `--reload` if all sinks upsert, otherwise a full refresh.

        A sink that appends would get each row twice from `--reload`, and a task with a range cannot be reloaded.
        """
        if self.spec.range is None and all(sink.get("mode") == "upsert" for sink in self.spec.sink):
            return self.suggest_rerun("reload")
        return self.suggest_rerun(stream=self.stream_name)

    def get_sink_traits(self, index: int) -> SinkTraits:
        return self.registry.get_sink_traits(self.spec.sink[index])

    @property
    def upserts_tables(self) -> bool:
        """Whether every sink is a table that upserts by a key, so that nobody notices a row that comes again."""

        def is_upserted_table(index: int, table: PluginTable) -> bool:
            sink = self.get_sink_traits(index)
            # A buffer does not say whether the real sink is a webhook or a queue, but these never upsert by default.
            may_pass_on = sink.is_append_only or (self.writes_to_buffer and not sink.upserts_by_default)
            return table.get("mode") != "append" and not may_pass_on

        return has_keys_in_all_sinks(self.spec) and all(itertools.starmap(is_upserted_table, enumerate(self.spec.sink)))

    @property
    def may_repeat_rows(self) -> bool:
        """Whether an incremental source may give rows again that an earlier run has stored; see `Since.keyed`.

        A database can tell the rows near its cursor apart, so it repeats them only for tables. Other sources repeat
        them for all sinks with a key. A sink that `is_log` stores them twice even then, so it needs a stated `lag`.
        """
        if self.source_class.deduplicates_overlap:
            return self.upserts_tables
        has_lag = self.spec.incremental is not None and bool(self.spec.incremental.lag)
        has_log = any(self.get_sink_traits(index).is_log for index in range(len(self.spec.sink)))
        return has_keys_in_all_sinks(self.spec) and (has_lag or not has_log)

    def is_sink_remote(self, index: int) -> bool:
        return any(self.job.sink_nodes[index : index + 1])

    def names_site_in_key(self, stream: str = "") -> bool:
        """Check whether the job runs at a site, and a key in its task uses `_site` to mean the name of the site.

        It is False if the plan has found that `_site` in a composite key is a column of the source.
        """
        if self.job.stream and any(SITE in sink.key and len(sink.key) > 1 for sink in self.job.stream.sinks):
            return False
        whole = self.task_spec
        keys = [merge_stream_rules(whole, self.stream_name or stream).key, *(table.get("key") for table in whole.sink)]
        return self.writes_to_buffer and any(SITE in (key or ()) for key in keys)

    def drop_site_field(self, key: Sequence[str], stream: str = "") -> list[str]:
        """Return a key without `_target` in the job of a target, or `[]` if the key is only the name of the site.

        These columns are added to the records only later. Any other key is returned unchanged.
        """
        if self.job.target:
            return [name for name in key if name != TARGET]
        return [] if list(key) == [SITE] and self.names_site_in_key(stream) else list(key)

    def name_site_key(self, key: Sequence[str]) -> tuple[str, ...]:
        """Return a key as a site sends it: a source column `_site` is renamed, as the main mesh sets that field."""
        if not self.writes_to_buffer or self.names_site_in_key():
            return tuple(key)
        return rename_site_in_key(key)

    def sweeps_absent_rows(self, index: int) -> bool:
        """Check whether the run is a full upsert that deletes or marks the rows of this sink that it has not read.

        The caller must prevent that if the run has dead letters, because their rows would seem absent from the source.
        """
        table = self.spec.sink[index]
        is_full = self.job.mode == "full" and self.job.replaces and not self.captures_changes
        return is_full and table.get("mode") == "upsert" and deletes_rows(table)

    def keeps_deleted_rows(self, index: int) -> bool:
        """Check whether the sink holds rows that the source may no longer have, which starting over would lose."""
        table = self.spec.sink[index]
        reads_all = self.spec.mode == "full"
        if table.get("mode") == "upsert" or (self.captures_changes and table.get("mode") != "append"):
            if self.writes_to_buffer:  # a site does not know the options of the real sink
                return True
            on_delete = choose_on_delete(table.get("on_delete"), changes=self.captures_changes)
            return not (on_delete == "delete" and (reads_all or self.captures_changes))
        return table.get("mode") == "append" or not reads_all

    def trace_cursor_field(self) -> str:
        """Return the name under which the sinks get the cursor; "" if they do not."""
        return trace_cursor_field(self.spec, self.stream, self.registry)

    def choose_marked_field(self, index: int) -> str:
        """Return the name of the cursor field in a sink, by which the sink can find its newest rows.

        It is "" if the job cannot read the source again from an earlier cursor value. If a transform may change the
        cursor field, its original name is the best guess.
        """
        section = self.spec.incremental
        if section is None or self.job.mode != "incremental" or self.job.site or has_placeholder(self.spec.sink[index]):
            return ""
        source = self.source_class
        if source.captures_changes or source.compares_runs or issubclass(source, ReadsOffsets) or not source.replayable:
            return ""
        return self.trace_cursor_field() or section.field

    def build_sink_context(self, index: int, *, shard: str | None = None) -> SinkContext:
        job = self.job
        table = self.spec.sink[index]
        key = table.get("key", ())
        if job.target:
            key = add_scope_to_key(key, TARGET)
        if key and self.writes_to_buffer:
            key = self.name_site_key(key)

        mode = table.get("mode") or self._choose_default_mode(index)
        return SinkContext(
            task=job.key.task,
            run=job.sink_run,
            shard=split_shard_key(job.key.shard)[1] if shard is None else shard,
            token=job.token,
            stream=self.stream,
            generation=job.generation,
            key=key,
            mode=mode,
            resume=self.checkpoints.encrypt(job.resume),
            replaces=self._should_replace(index),
            consumed=self.spec.expect.consumed,
            reports_deletes=self.source_class.compares_runs,
            mixes_streams=self.spec.combine_streams and not has_placeholder(table),
            version_field=self.trace_cursor_field() if job.replay else "",
            changes=self.captures_changes,
            cursor_field="" if job.replay or self.spec.expect.consumed else self.choose_marked_field(index),
        )

    def build_copy_context(self, index: int) -> CopyContext:
        """Build the context with which the rows that this task has written into a sink are read or counted."""
        shard = self.build_sink_context(index)
        return CopyContext(task=shard.task, stream=shard.stream, key=shard.key, mode=shard.mode)

    def build_summary(
        self, index: int, shards: Sequence[str], records: int, bookmark: Bookmark | None = None
    ) -> RunSummary:
        """Build the summary of the run that this sink is to publish."""
        job = self.job
        table = self.spec.sink[index]
        key = table.get("key", ()) if table.get("mode") == "upsert" else ()
        return RunSummary(
            task=job.key.task,
            run=job.sink_run,
            generation=job.generation,
            shards=shards,
            records=records,
            complete=not job.has_failed_shards,
            replaces=self._should_replace(index),
            token=job.token,
            key=add_scope_to_key(key, TARGET) if job.target else key,
            bookmark=bookmark,
        )

    def _should_replace(self, index: int) -> bool:
        """Check whether the run replaces the rows of a sink.

        A sink that appends keeps the earlier runs of a full task, but not the rows from before a full refresh.
        """
        if self.captures_changes and holds_mirror(self.spec, self.registry):  # it replaces each table by itself
            return False
        return self.job.replaces and (self.job.mode != "full" or self.spec.sink[index].get("mode") != "append")

    def _choose_default_mode(self, index: int) -> str:
        """Return the mode of a sink that states none: "replace" for a full run that replaces, otherwise "append".

        A sink that does not support "replace" gets "append". So does the full refresh of an incremental task: it
        replaces rows too, but later runs add to them.
        """
        modes = self.get_sink_traits(index).modes
        return "replace" if self.job.mode == "full" and self.job.replaces and "replace" in modes else "append"


def replaces_rows(info: JobInfo, index: int) -> bool:
    """Check whether the run removes the rows of this sink that it has not read.

    That is so in the mode "replace", in a full run with `on_delete`, and in a full refresh of an incremental task.
    """
    table = info.spec.sink[index]
    if not info.job.replaces or "replace" not in info.get_sink_traits(index).modes:
        return False
    return info.job.mode != "full" or table.get("mode") not in ("append", "upsert") or deletes_rows(table)


def parse_run_instant(run: str) -> float:
    """Return the instant with which a run id begins, in seconds since 1970; 0 if it has none."""
    try:
        return datetime.fromisoformat(run[: run.index("Z") + 1]).timestamp()
    except ValueError:
        return 0.0


def _fill_due_time(job: Job) -> Job:
    """Return the job with its due time in its spec. The jobs that are derived from it are not filled in again."""
    try:
        spec = fill_due(decode_job_spec(job.spec), job.due_ms or read_wall_ms(), job.due_schedule)
    except DueError as error:
        raise Permanent(str(error), code="options") from None
    return msgspec.structs.replace(job, spec=msgspec.json.encode(spec), undated_spec=job.spec)


def read_job_info(job: Job, registry: PluginRegistry) -> JobInfo:
    # A job for a target has the values of a list in its spec, which are never searched for placeholders.
    if not (job.undated_spec or job.target) and contains_placeholder(job.spec, DUE_MARK):
        job = _fill_due_time(job)
    spec = task_spec = decode_job_spec(job.spec)
    if job.stream is not None or contains_placeholder(job.spec, STREAM_PLACEHOLDER):
        spec = narrow_spec(spec, job.stream, registry)
    source = str(spec.source["plugin"])
    captures_changes = job.mode == "incremental" and not job.replay and registry.get_source(source).captures_changes
    stream_name = job.stream.name if job.stream else ""
    return JobInfo(
        job=job,
        registry=registry,
        task_spec=task_spec,
        spec=choose_change_modes(spec, registry) if captures_changes else spec,
        source=source,
        stream_name=stream_name,
        stream=stream_name or str(spec.source.get("stream", "")),
        captures_changes=captures_changes,
        writes_to_buffer=BUFFER_SINK in [table["plugin"] for table in spec.sink],
    )


def list_table_transforms(spec: TaskSpec, table: str) -> list[PluginTable]:
    return [*spec.transform, *merge_stream_rules(spec, table).transform]


def decode_job_spec(spec: bytes) -> TaskSpec:
    """Decode the canonical spec. Raises Permanent (code "spec") if it is damaged."""
    try:
        decoded = _decode(spec)
        require_sections([decoded])
    except msgspec.MsgspecError as error:
        raise Permanent(f"the stored task is damaged: {error}; submit it again", code="spec") from None
    return decoded
