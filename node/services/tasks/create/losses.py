"""Decides what a change of a task would destroy.

The decision looks at the commands that an action writes, and not at the action. So an edit, a full refresh, a reset and
a repeated submit are treated alike: each makes streams start over, and the next run then replaces their copies.

Replacing a copy loses nothing if the copy equals the source by design, as a plain full copy and a mirror that
follows deletes do. All other copies keep rows that the source may no longer have. This module finds
these facts, and `decide_write` judges them, as it does for `collect copy`.

A plain copy can also have rows that others added. Only the sink knows of them, so `CopyInspections` asks it
before a change that starts the copy over.
"""

import asyncio
import functools
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import msgspec

from collect_node._plugin.changes import RowCount
from collect_node._plugin.faults import NO_FAULT, OTHER_WRITER, REPLACE_SINK
from collect_node._plugin.remedies import format_target_option
from collect_node._plugin.tables import choose_on_delete
from collect_node.plugin import RoutesChanges, Source
from collect_node.plurals import abbreviate_names
from collect_node.schema.losses import Loss
from collect_node.schema.sites import Site
from collect_node.schema.spec import PluginTable, TaskSpec
from collect_node.schema.tasks import StreamDetail
from collect_node.site_status import list_backlog_losses
from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.problems import Refused, build_refusal
from node.core.change_view import collect_mirror_counts
from node.core.plan_view import describe_stream_plan
from node.core.protocol.jobs import JobKey
from node.core.scheduling.eligible_nodes import EligibleNodes
from node.core.scheduling.run_start import collect_stream_resets
from node.core.scheduling.stream_state import collect_stream_states
from node.core.scheduling.task import derive_requirements
from node.core.task_view import TaskReader
from node.execution.host.change_rules import choose_change_modes
from node.execution.jobs.inspection import InspectJob
from node.execution.jobs.trial_job import build_trial_job
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.tasks.queries.streams import describe_streams
from node.spec import streams
from node.spec.effective import decode_spec, deletes_rows, keeps_rows
from node.spec.endpoints import describe_endpoint
from node.spec.kept_history import HISTORY_EFFECT, HISTORY_NOTICE
from node.spec.masks import hides_values
from node.spec.own_tables import fills_from_other_source
from node.spec.stream_patterns import is_stream_pattern
from node.spec.stream_sources import build_stream_source, has_endpoints, omits_endpoint
from node.spec.write_modes import (
    WINDOW_EFFECT,
    Content,
    PlannedWrite,
    describe_question,
    find_stated_mode,
    hash_filter,
    hash_target_list,
    is_other_list,
)
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import Registry
from plugins.shared.tables.names import list_matching_patterns
from state import merge
from state.commands import Command, CommandSites, Delete, Home, ReplaceSpec, ReplayLetters, SetHome, StartRun
from state.facts import StreamPlan, split_shard_key

INSPECT_TIMEOUT = 12.0
"""Seconds. The answer must come before a client gives up."""
REPORT_DELAY = 2.5
"""Seconds within which the replicas of a running task learn of a commit."""


class InspectedCopies(msgspec.Struct):
    """The answer to `InspectCopies`.

    `foreign`: the streams whose copies have rows that the task has not written. `grown`: see `Inspection`.
    """

    foreign: list[str]
    grown: dict[str, int]


class InspectCopies(Call[InspectedCopies], name="inspect-copies"):
    """Any node -> a node that can reach the sink: read the copies of these streams in a worker."""

    task: str
    spec: bytes
    streams: list[StreamPlan]
    copied_rows: dict[str, int | None]
    sink_nodes: tuple[str, ...] = ()
    mirror_counts: dict[str, RowCount] = {}


class ReplacedCopies(msgspec.Struct, kw_only=True):
    """The plain full copies and mirrors that a change would replace.

    `node`: can answer `call`; None if no node can. `tables`: stream -> how a loss names its copy. `has_same_sink`: the
    change leaves the destination as it is. `is_running`: the task may be writing to it.
    """

    name: str
    call: InspectCopies
    node: NodeId | None
    tables: dict[str, tuple[str, ...]]
    has_same_sink: bool
    is_running: bool = False


FindCopies = Callable[[], Awaitable[ReplacedCopies | None]]


@dataclass(eq=False, repr=False)
class CopyInspections:
    """Asks sinks whether others have added rows to the copies that a change would replace."""

    host: ServiceHost

    async def list_losses(self, find_copies: FindCopies) -> list[Loss]:
        """List the copies in which others have changed rows.

        If the sink cannot be read, all its copies count as losses. A new destination is exempt, because the run would
        fail there anyway.
        """
        if (copies := await find_copies()) is None:
            return []

        try:
            if copies.node is None:
                raise NoAnswer("no node can reach the sink")
            answer = await self.host.rpc.call_node(copies.node, copies.call, timeout=INSPECT_TIMEOUT + 2)
            grown = await _list_grown_mirrors(copies, answer.grown, find_copies)
            names = list(dict.fromkeys([*answer.foreign, *grown]))
            effect = f"{copies.name} would start over and replace its copy, in which somebody else has changed rows"
        except (NoAnswer, Refused) as error:
            names = list(copies.tables) if copies.has_same_sink else []
            effect = (
                f"{copies.name} would start over and replace its copy, which could not be checked for rows that "
                f"somebody else has added: {error}"
            )

        tables = tuple(table for name in names for table in copies.tables[name])
        return [Loss(effect=effect, tables=tables)] if tables else []

    @handles
    async def _inspect_copies(self, call: InspectCopies) -> InspectedCopies:
        job = msgspec.structs.replace(
            build_trial_job(call.spec),
            key=JobKey(call.task, uuid.uuid4().hex, InspectJob.kind),
            sink_nodes=call.sink_nodes,
        )
        mirrored_rows = {name: count.rows for name, count in call.mirror_counts.items()}
        inspect = InspectJob(streams=call.streams, copied_rows=call.copied_rows, mirrored_rows=mirrored_rows)
        report = await self.host.run_in_worker(inspect.to_job(job), INSPECT_TIMEOUT)
        if report.state != "done":
            raise build_refusal(503, "no-node", report.error or "the check was interrupted")

        inspection = InspectJob.read_result(report)
        foreign = []
        for stream in inspection.streams:
            if any(sink.can_upsert and sink.content.has_records and sink.content.is_foreign for sink in stream.sinks):
                foreign.append(stream.name)
        return InspectedCopies(foreign, inspection.grown)


async def _list_grown_mirrors(copies: ReplacedCopies, grown: dict[str, int], find_copies: FindCopies) -> list[str]:
    """List the mirrors that have more rows than the task has inserted.

    A running task may have inserted rows since its last report, so its next report decides.
    """
    if not (grown and copies.is_running):
        return list(grown)
    await asyncio.sleep(REPORT_DELAY)
    before = copies.call.mirror_counts
    after = before | (await find_copies() or copies).call.mirror_counts
    return [name for name, rows in grown.items() if rows > after[name].added - before[name].removed]


class TaskLosses:
    """Compares a task, as it is before a change, with the commands of that change."""

    def __init__(self, reader: TaskReader, registry: Registry) -> None:
        self._reader = reader
        self._registry = registry
        self._spec = reader.effective.spec
        self._source = registry.find_source(self._spec.source["plugin"]) or Source
        self._name = reader.submission.name or str(reader.id)

    def list_losses(
        self, commands: Sequence[Command], sites: Sequence[Site] = (), *, is_reload: bool = False
    ) -> list[Loss]:
        """List what the commands would destroy. `sites`: the sites that run the task now. `is_reload`: by --reload."""
        if any(isinstance(command, Delete) for command in commands):
            return [*self.list_letter_losses(None), *list_backlog_losses(sites, {str(self._reader.id)})]
        if replays := [command for command in commands if isinstance(command, ReplayLetters)]:
            return self._list_replay_losses({letter["id"] for replay in replays for letter in replay.letters})
        # Only the sites know their dead letters, so any table may be affected, and the number of rows is unknown.
        if any(isinstance(command, CommandSites) and command.action == "replay" for command in commands):
            return self._list_overwrites(self._list_scope_streams(["*"]), None)
        if refreshes := [run for run in commands if isinstance(run, StartRun) and run.refreshes_targets]:
            return self._list_target_losses(refreshes[0].targets)

        # Any other change may restart streams, and a new `sites` selector takes the task away from some sites.
        after = self._find_new_spec(commands)
        leaving = [site for site in sites if not (after.sites or {}).items() <= site.labels.items()]
        copy_losses = self._list_copy_losses(commands, after, is_reload=is_reload)
        return [*copy_losses, *list_backlog_losses(leaving, {str(self._reader.id)})]

    def _list_target_losses(self, targets: Sequence[str]) -> list[Loss]:
        kept = [
            stream
            for stream in self._list_scope_streams(["*"])
            if self._has_rows(stream) and self._keeps_old_rows(stream)
        ]
        effect = (
            f"{self._name} would replace the rows of {abbreviate_names(targets)}, "
            "including those that the source no longer has"
        )
        if not kept:
            return []
        tables = self._name_tables(kept, self._spec)
        return [Loss(effect=effect, tables=tables, alternative=self._offer_reload(self._spec, targets))]

    def _is_history(self, stream: StreamDetail) -> bool:
        """Check whether every sink gets the changes of the stream as a history, which is never replaced."""
        return stream.mode == "changes" and "upsert" not in self._list_write_modes(stream)

    def _list_write_modes(self, stream: StreamDetail) -> set[str]:
        return {self._get_write_mode(stream, index) for index in range(len(self._spec.sink))}

    def _has_written(self, stream: StreamDetail) -> bool:
        """Check whether the task has written the stream.

        Unlike `_has_rows`, this ignores a first run that has not shown a row, because its address may be a mistake.
        """
        reader = self._reader
        is_forgotten = reader.facts.summaries or (self._is_deleted_after_run() and not reader.facts.runs)
        if stream.copied_at or self._spec.sites is not None or is_forgotten:
            return True
        return self._list_write_modes(stream) != {"replace"} and any(run.records.written for run in reader.list_runs())

    def find_replaced_copies(
        self, commands: Sequence[Command], eligibility: EligibleNodes, me: NodeId
    ) -> ReplacedCopies | None:
        """Find the tables that the commands would replace, and about which `list_losses` asks nothing.

        The files of a folder that others have added are never deleted, so only sinks with tables count. A mirror is
        compared with its `RowCount`, but a lake table also knows its own rows.
        """
        after = self._find_new_spec(commands)
        sinks = [self._registry.find_sink_traits(table) for table in after.sink]
        has_tables = any(sink and {"replace", "upsert"} <= set(sink.modes) for sink in sinks)
        has_scopes = after.sites is not None or after.has_target_scopes
        # With `mode = "replace"` in each sink, the user has already said that its rows may be replaced.
        states_replace = all(table.get("mode") == "replace" for table in after.sink)
        if has_scopes or not has_tables or states_replace:
            return None

        destinations = [streams.extract_destinations(spec, self._registry) for spec in (self._spec, after)]
        has_same_sink = destinations[0] == destinations[1]
        counts = collect_mirror_counts(self._reader.live_task) if has_same_sink else {}
        knows_rows = not self._source.captures_changes or all(sink and sink.has(RoutesChanges) for sink in sinks)
        restarted = self._list_restarted_streams(self._list_streams(), commands, after)
        plain = [stream for stream in restarted if self._has_rows(stream) and self._is_plain_copy(stream)]
        if not knows_rows:  # then only a mirror with a row count can be checked
            plain = [stream for stream in plain if stream.name in counts]
        if not plain:
            return None

        node, sink_nodes = self._choose_inspecting_nodes(after, self._find_new_home(commands), eligibility, me)
        return ReplacedCopies(
            name=self._name,
            call=self._build_inspection(plain, after, sink_nodes, counts),
            node=node,
            tables={stream.name: self._name_tables([stream], after) for stream in plain},
            has_same_sink=has_same_sink,
            is_running=self._reader.live_task.run is not None,
        )

    def _choose_inspecting_nodes(
        self, spec: TaskSpec, home: Home, eligibility: EligibleNodes, me: NodeId
    ) -> tuple[NodeId | None, tuple[str, ...]]:
        """Choose the node that inspects the sinks, and for each sink the node through which it is reached.

        The first is None if no node can reach one of the sinks. "" stands for the inspecting node itself.
        """
        candidates = eligibility.list_sink_nodes(derive_requirements(spec, home.roots, home.node))
        if not all(candidates):
            return None, ()
        node = me if me in candidates[0] else candidates[0][0]
        return node, tuple("" if node in nodes else nodes[0] for nodes in candidates)

    def _build_inspection(
        self, plain: Sequence[StreamDetail], after: TaskSpec, sink_nodes: tuple[str, ...], counts: dict[str, RowCount]
    ) -> InspectCopies:
        labels = {name: state.plan.label for name, state in collect_stream_states(self._reader.facts).items()}
        plans = [StreamPlan(stream.name, labels.get(stream.name, "")) for stream in plain]
        copied_rows = {stream.name: stream.rows for stream in plain}
        mirror_counts = {stream.name: counts[stream.name] for stream in plain if stream.name in counts}
        spec = msgspec.json.encode(after)
        return InspectCopies(str(self._reader.id), spec, plans, copied_rows, sink_nodes, mirror_counts)

    def _is_plain_copy(self, stream: StreamDetail) -> bool:
        if stream.mode == "changes":
            return self._get_write_mode(stream, 0) == "upsert" and not self._keeps_old_rows(stream)
        return stream.mode == "full" and self._get_write_mode(stream, 0) == "replace"

    def _list_replay_losses(self, ids: set[str]) -> list[Loss]:
        """List the streams in which a replay of these dead letters could overwrite newer rows.

        An upsert can refuse an outdated record only by its cursor. Without one, a replay is safe only if the source
        has each key once, and no later run has written anything.
        """
        letters = [(run, letter) for run, letter in merge.list_dead_letters(self._reader.facts) if letter.id in ids]
        started = self._map_writing_runs()
        last_ms = max(started.values(), default=0)
        names = {
            split_shard_key(letter.shard)[0]
            for run, letter in letters
            if not self._source.reads_tables or started.get(run, 0) < last_ms
        }
        replayed = [stream for stream in self._list_streams() if stream.name in names]
        return self._list_overwrites(replayed, len(letters)) if started or self._reader.facts.summaries else []

    def _list_overwrites(self, replayed: Sequence[StreamDetail], count: int | None) -> list[Loss]:
        unordered = [stream for stream in replayed if self._lacks_order(stream)]
        if not unordered:
            return []
        return [
            Loss(
                effect=f"{self._name} upserts without a cursor field, so its dead letters could overwrite newer rows",
                tables=self._name_tables(unordered, self._spec),
                rows=count,
                alternative="nothing is lost unless the sink has a newer row with the same key",
                is_certain=False,
            )
        ]

    def _map_writing_runs(self) -> dict[str, int]:
        """Map each run that has written records to the milliseconds at which it began. Replays are left out."""
        replays = self._reader.live_task.replay_runs
        runs = {name: merge.pick_run_fact(run.facts) for name, run in self._reader.facts.runs.items()}
        started = {}
        for name, fact in runs.items():
            if not fact or name in replays:
                continue
            if fact.totals.written or not fact.finished_ms:  # an open run may still write
                started[name] = fact.started_ms
        return started

    def _lacks_order(self, stream: StreamDetail) -> bool:
        if stream.mode == "incremental" and streams.trace_cursor_field(self._spec, stream.name, self._registry):
            return False
        sinks = self._list_replaceable_sinks(self._spec)
        return any(self._get_write_mode(stream, index) == "upsert" for index in sinks)

    def _find_new_spec(self, commands: Sequence[Command]) -> TaskSpec:
        specs = [decode_spec(command.spec) for command in commands if isinstance(command, ReplaceSpec)]
        return specs[-1] if specs else self._spec

    def _find_new_home(self, commands: Sequence[Command]) -> Home:
        homes = [Home(command.roots, command.node) for command in commands if isinstance(command, SetHome)]
        return homes[-1] if homes else self._reader.home

    def _list_restarted_streams(
        self, known: Sequence[StreamDetail], commands: Sequence[Command], after: TaskSpec
    ) -> list[StreamDetail]:
        patterns = self._list_restarted_patterns(commands, after)
        return [
            stream
            for stream in known
            if list_matching_patterns(patterns, stream.name) and _is_selected(stream.name, after, self._source)
        ]

    def list_letter_losses(self, count: int | None) -> list[Loss]:
        """Describe the deletion of `count` dead letters, or of all."""
        if count is None:
            count = len(merge.collect_letter_ids(self._reader.facts))
        effect = f"dead letters of {self._name} would be deleted, and their rows would never be delivered"
        return [Loss(effect=effect, rows=count)] if count else []

    def list_buffer_losses(self, count: int | None) -> list[Loss]:
        """Describe the deletion of `count` undelivered records at a site. None: their number is unknown."""
        effect = f"the undelivered rows of {self._name} would be discarded, and never reach the main mesh"
        return [] if count == 0 else [Loss(effect=effect, rows=count)]

    def list_history_losses(self) -> list[Loss]:
        """List what a reload would delete, if the last run has warned of it; see `node.spec.kept_history`."""
        run = self._reader.describe_task().run
        notices = map(run.find_notice, run.warnings) if run else ()
        tables = sorted({notice.table for notice in notices if notice and notice.kind == HISTORY_NOTICE})
        return [Loss(effect=HISTORY_EFFECT, tables=tuple(filter(None, tables)))] if tables else []

    def explain_reload_obstacle(self, after: TaskSpec) -> str:
        """Say why the task cannot read all rows again and update them by key, with the spec `after`. "" if it can."""
        if obstacle := _explain_layout_obstacle(self._spec, after, self._registry):
            return obstacle
        # Only each target knows its keys.
        if after.has_target_scopes and streams.needs_source_key(after, self._registry):
            return ""
        for stream in self._list_streams():
            if "append" in self._list_write_modes(stream) and not self._was_always_skipped(stream):
                return f"{stream.name or 'the sink'} has no key, so its rows would be stored twice"
        return ""

    def explain_site_reload_obstacle(self) -> str:
        """Say why the sites of the task cannot reload it; "" if they can. Only they know which tables have a key."""
        spec = self._spec
        if spec.mode == "range":
            return "a task with a range cannot do that"
        if not self._source.replayable:
            return "its source gives each row only once"
        if spec.mode == "incremental" and spec.sink[0].get("mode") == "append" and not self._source.captures_changes:
            return "the sink appends, so its rows would be stored twice"
        return ""

    def _list_copy_losses(self, commands: Sequence[Command], after: TaskSpec, *, is_reload: bool) -> list[Loss]:
        """List the copies that the commands would replace or thin out, and the sinks that they would take over."""
        patterns = self._list_restarted_patterns(commands, after)
        # `run.streams` are the tables of a full refresh. `cursor=None` resets the cursor, while UNSET would keep it.
        takes_over = any(isinstance(run, StartRun) and (run.accept_sink or run.streams) for run in commands)
        rereads = any(isinstance(edit, ReplaceSpec) and edit.cursor is None for edit in commands)
        reloads = rereads or any(map(_reloads_scopes, commands))
        reads_elsewhere = after.source != self._spec.source or is_other_list(hash_target_list(self._spec), after)
        affects_copies = patterns or takes_over or reloads or reads_elsewhere
        if not (self._list_replaceable_sinks(self._spec) and affects_copies):
            return []

        known = self._list_affected_streams(patterns, after)
        restarted = {stream.name for stream in self._list_restarted_streams(known, commands, after)}
        restored_endpoints = self._find_restored_streams(after) if has_endpoints(after) else {}
        asked: dict[PlannedWrite, list[StreamDetail]] = {}
        taken = []
        for stream in known:
            restarts = stream.name in restarted
            if stream.name in restored_endpoints:  # its earlier request is forgotten, and may have brought other rows
                content = Content.HISTORY if restarts else Content.OWN_COPY
            else:
                content = self._classify_content(stream, after, restarts=restarts, is_reload=is_reload)
            writes = self._plan_writes(stream, after, content, restarts=restarts, rereads=rereads)
            # `describe_question` is empty for a write that needs no confirmation.
            if write := next(filter(describe_question, writes), None):
                asked.setdefault(write, []).append(stream)
            elif takes_over and self._spec.sites is None and self._is_taken_over(stream, restarts=restarts):
                taken.append(stream)

        losses = [self._describe_loss(write, chosen, after) for write, chosen in asked.items()]
        if taken:
            effect = f"{self._name} would take over its sink, and replace any rows that others wrote there"
            losses.append(Loss(effect=effect, tables=self._name_tables(taken, self._spec)))
        if reloads:
            unasked = [stream for stream in known if not any(stream in chosen for chosen in asked.values())]
            losses += self._list_window_losses(unasked, after)
        return losses

    def _list_window_losses(self, reread: Sequence[StreamDetail], after: TaskSpec) -> list[Loss]:
        """List the upserts that would delete their older rows: read again, those no longer pass a filter by time."""
        windowed = [
            stream
            for stream in reread
            if stream.mode == "incremental"
            and self._has_written(stream)
            and "upsert" in self._list_write_modes(stream)
            and streams.has_time_filter(after, stream.name, self._registry)
        ]
        if not windowed or all(map(keeps_rows, after.sink)):
            return []
        return [Loss(effect=f"{self._name} would {WINDOW_EFFECT}", tables=self._name_tables(windowed, self._spec))]

    def _list_affected_streams(self, patterns: Sequence[str], after: TaskSpec) -> list[StreamDetail]:
        """List the streams to judge: the task's own streams, or stand-ins if only its sites or targets know them."""
        has_rules_for_targets = self._spec.has_target_scopes and self._spec.streams | after.streams
        if self._spec.sites is not None or has_rules_for_targets:
            return self._list_scope_streams(patterns or ["*"])

        known = {stream.name: stream for stream in self._list_streams()}
        # The last run does not list a stream that was out of the task at that time.
        # An endpoint may have come back by an earlier edit. Unlike a table, it cannot be missing in the source.
        unlisted = self._last_plans if has_endpoints(after) else self._find_restored_streams(after)
        for name, plan in unlisted.items():
            if name not in known and _is_selected(name, after, self._source):
                known[name] = StreamDetail(**msgspec.structs.asdict(describe_stream_plan(plan)))
        return list(known.values())

    @functools.cached_property
    def _last_plans(self) -> dict[str, StreamPlan]:
        """The last plan of each of several streams that any run has collected. Only the sink has those of targets."""
        if self._spec.has_target_scopes:
            return {}
        states = collect_stream_states(self._reader.facts)
        return {name: state.plan for name, state in states.items() if name and state.plan.sinks}

    def _find_restored_streams(self, after: TaskSpec) -> dict[str, StreamPlan]:
        """Return the last plan of each stream that an earlier edit has removed, and that `after` selects again."""
        return {
            name: plan
            for name, plan in self._last_plans.items()
            if _is_selected(name, after, self._source) and not _is_selected(name, self._spec, self._source)
        }

    def _plan_writes(
        self, stream: StreamDetail, after: TaskSpec, content: Content, *, restarts: bool, rereads: bool
    ) -> list[PlannedWrite]:
        """Describe how the next run would write the stream to each sink whose rows can be replaced."""
        stated = {find_stated_mode(after, stream.name, index) for index in range(len(after.sink))}
        writes = []
        for index in self._list_replaceable_sinks(self._spec):
            mode = self._get_write_mode(stream, index)
            deletes = deletes_rows(self._spec.sink[index]) or (stream.mode != "full" and bool(hash_filter(after)))
            writes.append(
                PlannedWrite(
                    mode=mode,
                    is_stated=stated == {mode},
                    content=content,
                    refreshes=restarts,
                    lacks_cursor=rereads and stream.mode == "incremental",
                    deletes=deletes,
                )
            )
        return writes

    def _classify_content(self, stream: StreamDetail, after: TaskSpec, *, restarts: bool, is_reload: bool) -> Content:
        """Say what the copy of a stream is to the spec `after`, as far as the task's history tells."""
        before = self._spec
        if restarts and self._has_rows(stream) and self._keeps_old_rows(stream):
            return Content.HISTORY

        if not self._has_written(stream) or (self._was_always_skipped(stream) and not self._reader.desired.deleted):
            return Content.NOTHING
        # A history of changes is never replaced, and the copy of a table that is taken out of the task stays.
        if self._is_history(stream) or not _is_selected(stream.name, after, self._source):
            return Content.NOTHING

        has_other_options = build_stream_source(after, stream.name) != build_stream_source(before, stream.name)
        if has_other_options and fills_from_other_source(before, after, stream.name, self._registry):
            return Content.FOREIGN
        is_in_place = list(map(_name_endpoint, before.sink)) == list(map(_name_endpoint, after.sink))
        if is_in_place and is_other_list(hash_target_list(before), after):
            return Content.OTHER_LIST
        is_filtered = is_in_place and hash_filter(after) not in ("", hash_filter(before))
        return Content.OTHER_FILTER if is_filtered and not is_reload else Content.OWN_COPY

    def _describe_loss(self, write: PlannedWrite, chosen: Sequence[StreamDetail], after: TaskSpec) -> Loss:
        effect = describe_question(write)
        alternative = self._offer_reload(after) if write.content is Content.HISTORY else None
        if write.content is Content.FOREIGN:
            effect = f"read another source than {_name_endpoint(self._spec.source)}, and {effect}"
            alternative = "to keep the two apart, also choose another table or folder"
        elif write.content is Content.OTHER_LIST:
            alternative = "to keep these rows, also choose another table or folder"
        owners = ", for all listed targets," if after.has_target_scopes else ""
        return Loss(
            effect=f"{self._name} would{owners} {effect}",
            tables=self._name_tables(chosen, self._spec),
            rows=self._count_rows(chosen),
            alternative=alternative,
            can_reload=write.content is Content.HISTORY and alternative is not None,
        )

    def _offer_reload(self, after: TaskSpec, targets: Sequence[str] = ()) -> str | None:
        if self._spec.sites is not None and after == self._spec and not self.explain_site_reload_obstacle():
            return "--reload in place of --full-refresh reads all rows again and keeps the others"
        if self._reader.desired.deleted or self.explain_reload_obstacle(after):
            return None
        is_same = (after.source, after.transform) == (self._spec.source, self._spec.transform)
        chosen = "".join(map(format_target_option, targets))
        command = f"collect run {self._name}{chosen} --reload" if is_same else "collect task apply FILE --reload"
        return f"`{command}` reads all rows again and updates them by key, which keeps the others"

    def _list_restarted_patterns(self, commands: Sequence[Command], after: TaskSpec) -> list[str]:
        """List the names or patterns of the streams that would start over."""
        restored = self._find_restored_streams(after)
        resets = collect_stream_resets(self._reader.live_task)
        changed = streams.list_changed_rules(self._spec, after, self._registry)
        patterns = [name for name in changed if name not in restored]
        for name, plan in restored.items():
            has_other_rules = plan.rules_hash != streams.hash_stream_rules(after, name, self._registry)
            has_missed_refresh = streams.find_last_reset(resets, name) > plan.reset
            if has_other_rules or has_missed_refresh or plan.task_generation != self._reader.effective.generation:
                patterns.append(name)

        for command in commands:
            match command:
                case ReplaceSpec() if command.added_generations:
                    return ["*"]
                case CommandSites(action="refresh"):
                    return ["*"]
                case StartRun() | CommandSites():
                    patterns += command.streams
        return patterns

    def _list_streams(self) -> list[StreamDetail]:
        """List the streams whose copies a run would write. Before its first run, the whole task is one stream."""
        described = describe_streams(self._reader, self._registry)
        known = [stream for stream in described if stream.state not in ("missing", "dropped")]
        return known if described else [StreamDetail(name="", state="pending", mode=self._get_task_mode())]

    def _list_scope_streams(self, patterns: Sequence[str]) -> list[StreamDetail]:
        """List stand-ins for the streams of a task with sites or targets, because only those know the real ones.

        Each pattern and each table of `[streams]` stands for one stream.
        """
        names = dict.fromkeys(["" if pattern == "*" else pattern for pattern in patterns] + list(self._spec.streams))
        described = []
        for name in names:
            rule = streams.merge_stream_rules(self._spec, name)
            modes = ["upsert"] if rule.key else []
            if rule.mode in ("append", "upsert"):
                modes = [rule.mode]
            described.append(StreamDetail(name=name, state="pending", mode=self._get_task_mode(), write_modes=modes))
        return described

    def _get_task_mode(self) -> str:
        return "changes" if self._source.captures_changes else self._spec.mode

    def _list_replaceable_sinks(self, spec: TaskSpec) -> list[int]:
        return [index for index, table in enumerate(spec.sink) if _is_replaceable(table, self._registry)]

    def _get_write_mode(self, stream: StreamDetail, index: int) -> str:
        if index < len(stream.write_modes):
            return stream.write_modes[index]
        spec = choose_change_modes(self._spec, self._registry) if stream.mode == "changes" else self._spec
        return str(spec.sink[index].get("mode") or ("replace" if stream.mode == "full" else "append"))

    def _keeps_old_rows(self, stream: StreamDetail) -> bool:
        """Check whether a copy of the stream keeps rows that were deleted in the source, and a restart drops them."""
        for index in self._list_replaceable_sinks(self._spec):
            mode = self._get_write_mode(stream, index)
            if stream.mode not in ("full", "changes"):
                return True
            if mode == "upsert" and not _follows_deletes(self._spec.sink[index], changes=stream.mode == "changes"):
                return True
            if mode == "append" and stream.mode == "full":  # a history of changes is never replaced
                return True
        return False

    def _has_rows(self, stream: StreamDetail) -> bool:
        """Check whether the task may have written the stream. The last run may not be the one that did."""
        reader = self._reader
        if self._was_always_skipped(stream) and not reader.desired.deleted:
            return False
        if stream.copied_at or self._spec.sites is not None or reader.facts.summaries or self._is_deleted_after_run():
            return True
        return any(run.records.written or run.state in ("running", "succeeded") for run in reader.list_runs())

    def _is_deleted_after_run(self) -> bool:
        return self._reader.desired.deleted and bool(self._reader.list_runs())

    def _was_always_skipped(self, stream: StreamDetail) -> bool:
        return stream.state == "skipped" and stream.name in self._uncollected_names

    @functools.cached_property
    def _uncollected_names(self) -> set[str]:
        """The streams that all runs so far have skipped."""
        return {name for name, state in collect_stream_states(self._reader.facts).items() if state.plan.generation < 0}

    def _is_taken_over(self, stream: StreamDetail, *, restarts: bool) -> bool:
        """Check whether a run that accepts the sink as it is may replace rows that the task has not written."""
        fault = stream.fault or NO_FAULT
        if not restarts:
            is_new = stream.mode == "full" and self._reader.describe_task().run is None
            return is_new or REPLACE_SINK in fault.remedies
        if stream.mode == "changes":
            task = self._reader.describe_task()
            return (task.last_fault or NO_FAULT).cause == OTHER_WRITER
        return fault.cause == OTHER_WRITER or not self._has_rows(stream)

    def _count_rows(self, kept: Sequence[StreamDetail]) -> int | None:
        """Count the rows of the copies. The runs tell that only if all of them are listed, and have only appended."""
        reader = self._reader
        has_scopes = self._spec.sites is not None or self._spec.has_target_scopes
        has_forgotten_runs = reader.facts.summaries
        if has_forgotten_runs or has_scopes or reader.live_task.run:
            return None
        if any(stream.mode in ("full", "changes") or self._get_write_mode(stream, 0) != "append" for stream in kept):
            return None
        return sum(stream.rows or 0 for stream in kept) or None

    def _name_tables(self, chosen: Sequence[StreamDetail], spec: TaskSpec) -> tuple[str, ...]:
        whole = [_name_endpoint(spec.sink[index]) for index in self._list_replaceable_sinks(spec)]
        return tuple(name for stream in chosen for name in ([stream.name] if stream.name else whole))


def should_keep_rows(before: TaskSpec, after: TaskSpec, registry: Registry) -> bool:
    """Decide whether an edit that needs a new cursor adds to the copies. Otherwise it is a full refresh.

    Rows must not outlive a new mask. And an incremental task that has not stated `upsert` keeps its rows only from
    another source: its tables may lack a key, and would get the same rows twice.
    """
    sinks = [table for table in after.sink if _is_replaceable(table, registry) and table["plugin"] != BUFFER_SINK]
    changes_masks = after.transform != before.transform and hides_values(after)
    if not sinks or changes_masks or _explain_layout_obstacle(before, after, registry):
        return False

    if after.mode == "full":
        return any(
            table.get("mode") in ("append", "upsert") and not _follows_deletes(table, changes=False) for table in sinks
        )
    return all(table.get("mode") == "upsert" for table in sinks) or fills_from_other_source(before, after, "", registry)


def _explain_layout_obstacle(before: TaskSpec, after: TaskSpec, registry: Registry) -> str:
    source = registry.find_source(before.source["plugin"]) or Source
    if before.sites is not None or after.sites is not None or source.captures_changes or before.mode == "range":
        return "a task with sites, a range or change data capture cannot do that"
    if not source.replayable:
        return "its source gives each row only once"
    if _extract_layout(before, registry) != _extract_layout(after, registry):
        return "the sink, the mode, the cursor field, the selected table or [streams] would change too"
    return ""


def _is_replaceable(sink: PluginTable, registry: Registry) -> bool:
    """Check whether a run can replace the rows of a sink. A queue, a webhook or a program never takes rows back."""
    traits = registry.find_sink_traits(sink)
    return not (traits and traits.is_append_only)


def _name_endpoint(table: PluginTable) -> str:
    endpoint = describe_endpoint(table)
    return " of ".join(filter(None, (endpoint.objects, endpoint.place))) or endpoint.system


def _follows_deletes(sink: PluginTable, *, changes: bool) -> bool:
    return choose_on_delete(sink.get("on_delete"), changes=changes) == "delete"


def _reloads_scopes(command: Command) -> bool:
    """Check whether a command reloads targets or sites, which keep their own cursors."""
    if isinstance(command, CommandSites):
        return command.action == "reload"
    return isinstance(command, StartRun) and command.reloads_targets


def _is_selected(name: str, spec: TaskSpec, source: type[Source]) -> bool:
    """Check whether a task still reads a stream. The copy of a table that was taken out of the task stays."""
    if not name or is_stream_pattern(name):
        return True
    if omits_endpoint(spec, name):
        return False
    wanted, excluded = streams.list_stream_filters(spec.source, source)
    is_wanted = not wanted or bool(list_matching_patterns(wanted, name))
    return is_wanted and not list_matching_patterns(excluded, name)


def _extract_layout(spec: TaskSpec, registry: Registry) -> object:
    """Return the parts of a spec that decide where rows are stored, and by which key and cursor."""
    source = registry.find_source(spec.source["plugin"]) or Source
    label = streams.get_stream_label(spec.source, source)
    rules = {name: msgspec.structs.replace(rule, skip=None) for name, rule in spec.streams.items()}
    field = spec.incremental and spec.incremental.field
    sinks = streams.extract_destinations(spec, registry)
    place = label if any(map(streams.has_placeholder, spec.sink)) else bool(label or spec.source.get("query"))
    return spec.source["plugin"], place, sinks, spec.mode, field, rules, spec.combine_streams
