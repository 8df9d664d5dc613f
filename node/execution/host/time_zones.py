"""Chooses the time zones in which a job writes its table; see `collect_node._plugin.time_zones`.

A new table gets the zones of the servers, or the one that `data_timezone` states. They are recorded in the identity
that the task stores in the sink, and from then on every job takes them from there. So a table never mixes two zones,
even if a server gets another one. Only `data_timezone` changes them, in a run that replaces all rows.

A table that has rows but no record was written in UTC, and keeps it.

Sites and targets have no common record, although they share a table. They use UTC unless the task states a zone.
"""

import contextlib
import dataclasses
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from collect_node._plugin.faults import FULL_REFRESH, Fault
from collect_node._plugin.notices import as_warning
from collect_node._plugin.remedies import SetOption
from collect_node._plugin.time_zones import (
    UTC,
    UTC_ZONES,
    TableZones,
    TimeZones,
    ZoneUse,
    normalize_zone,
    repeats_hours,
)
from collect_node.plugin import CollectError, Field, Permanent, Sink, SinkContent, SinkHistory, Source, Type, Verifiable
from node.core.protocol.jobs import JobKind
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.spec.streams import fill_stream_name, has_placeholder
from plugins.catalog.capabilities import HasTimeZone, require_capability
from plugins.catalog.traits import get_traits
from plugins.shared.network.endpoint_errors import blame_endpoint

_RUN_KINDS = (JobKind.PLAN, JobKind.SHARD, JobKind.SOLO, JobKind.PUBLISH, JobKind.STEPS)
_SUBJECTS: dict[ZoneUse, str] = {
    "query": "the query or view is read",
    "expression": "expressions are evaluated",
    "step": "SQL steps run",
    "to_local": "times with a zone are stored without one",
    "to_instant": "times without a zone are read",
}


class KeptZones(msgspec.Struct, frozen=True):
    """Records that a table keeps its time zones although its servers now have others.

    Attributes:
        wanted: The zones that a new table would get.
        generation: The generation of the run that warns of the difference.
        run: The run that warns of the difference.

    """

    wanted: TableZones
    generation: int
    run: str


class ZoneRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a `TaskIdentity` that concerns time zones."""

    zones: TableZones = UTC_ZONES
    kept: KeptZones | None = None


NO_RECORD = ZoneRecord()


class _StoredIdentity(msgspec.Struct):
    time_zones: ZoneRecord = NO_RECORD


@dataclasses.dataclass
class SourceZone:
    """The time zone of the source's server, which the streams of a job share. `zone` is None until it has connected."""

    zone: str | None = None


class _Plugins(Protocol):
    """The part of `JobPlugins` through which the servers and the sink's record are reached."""

    info: JobInfo
    notices: JobNotices
    source_server: SourceZone

    def get_time_zones(self, index: int) -> "JobTimeZones": ...
    def open_source(self) -> AbstractAsyncContextManager[Source]: ...
    def open_sink(self, index: int) -> AbstractAsyncContextManager[Sink]: ...
    def open_sink_table(self, table: Mapping[str, Any]) -> AbstractAsyncContextManager[Sink]: ...
    def read_sink_options(self, index: int) -> tuple[type[Sink], Any]: ...
    async def read_sink_content(self, index: int) -> SinkContent: ...


class JobTimeZones(TimeZones):
    """The time zones of the table in the sink with this `index`. The first sink also decides the zone of the source."""

    def __init__(self, plugins: _Plugins, index: int) -> None:
        self._plugins = plugins
        self._info = info = plugins.info
        self._index = index
        self._stated = normalize_zone(info.spec.data_timezone or "")
        self._has_scope = bool(info.scope or info.writes_to_buffer or info.spec.targets)
        self._sink_server = UTC
        self._record: ZoneRecord | None = None
        self._assumes_utc = False
        """Whether rows were transformed in UTC before the record was read."""
        self.is_unrecorded = False
        """Whether `choose_zones` has found no zones in the task or the sink, so that the servers' zones apply."""

    @property
    def record(self) -> ZoneRecord:
        """The zones to store in the task's identity in the sink. It is `NO_RECORD` before `choose_zones`."""
        if self._record is None or self._record == NO_RECORD:  # only this very object is left out of the JSON
            return NO_RECORD
        return self._record

    def report_source_server(self, zone: str) -> None:
        self._plugins.source_server.zone = zone

    async def find_source_zone(self) -> str:
        return (await self.find_zones()).source

    async def find_expression_zone(self) -> str:
        """Return the time zone in which expressions are evaluated. The sink is asked only if the answer is unknown."""
        if not (self._stated or issubclass(self._info.source_class, HasTimeZone)):
            return UTC

        # The job that plans may copy hundreds of small tables. `accepts_history` reads all their records at once.
        job = self._info.job
        is_copied_in_plan = job.key.kind == JobKind.SHARD and job.past is not None
        if is_copied_in_plan and not self._stated and self._plugins.source_server.zone == UTC:
            self._assumes_utc = True
            return UTC
        return await self.find_source_zone()

    async def find_zones(self) -> TableZones:
        """Return the time zones of the table. The first call may connect to the sink and the source to learn them."""
        if self._record is not None:
            return self._record.zones

        history = SinkHistory() if self._stated or self._has_scope else await self._read_history()
        await self._ask_source_server(history)
        return self.choose_zones(history)

    async def _read_history(self) -> SinkHistory:
        info = self._info
        if not (info.spec.sink and info.get_sink_traits(self._index).has(Verifiable)):
            return SinkHistory()

        if info.job.key.kind in _RUN_KINDS:
            with blame_endpoint("sink"):
                async with self._plugins.open_sink(self._index) as sink:
                    return await require_capability(sink, Verifiable).read_history(info.job.key.task)

        # A preview or a comparison must create nothing. If it needs the sink, it reports the error itself.
        with contextlib.suppress(CollectError):
            return (await self._plugins.read_sink_content(self._index)).history
        return SinkHistory()

    async def _ask_source_server(self, history: SinkHistory) -> None:
        """Learn the zone of the source, if `choose_zones` needs it and the job has not connected yet."""
        info = self._info
        server = self._plugins.source_server
        begins_run = info.job.key.kind in (JobKind.PLAN, JobKind.SOLO)
        is_needed = (begins_run or _read_record(history) is None) and not (self._stated or self._has_scope)
        if not is_needed or server.zone is not None or info.job.replay:
            return

        if issubclass(info.source_class, HasTimeZone):
            with blame_endpoint("source"):
                async with self._plugins.open_source() as source:
                    server.zone = await require_capability(source, HasTimeZone).read_time_zone()

    def choose_zones(self, history: SinkHistory) -> TableZones:
        self._sink_server = history.time_zone or UTC
        stored = _read_record(history)
        self.is_unrecorded = stored is None and not (self._stated or self._has_scope)

        if self._stated:
            self._record = ZoneRecord(TableZones(self._stated, self._stated, self._stated))
        elif self._has_scope:
            self._record = NO_RECORD
        elif stored is not None:
            self._record = stored if self._info.job.past is None else self._review_record(stored, history)
        elif self._record is None or self._record.kept is None:  # otherwise it has joined the table of another task
            self._record = ZoneRecord(self._choose_server_zones())
        return self._record.zones

    def _choose_server_zones(self) -> TableZones:
        """Return the zones of a new table. Each conversion uses the zone of the server whose column has a zone."""
        source = self._plugins.source_server.zone or UTC
        first = self._plugins.get_time_zones(0)
        if self._index and first.record.kept:  # the source is read once for all sinks
            source = first.record.zones.source
        keeps_instants = source != UTC and self._stores_instants_as_local_times() and repeats_hours(source)
        return TableZones(source, UTC if keeps_instants else source, self._sink_server)

    def _stores_instants_as_local_times(self) -> bool:
        """Check whether the sink stores a timestamp with a zone in a column without one, as MySQL does.

        In a zone with daylight saving time, two instants could then get the same value.
        """
        if not (self._info.spec.sink and self._info.get_sink_traits(self._index).has(Verifiable)):
            return False
        sink, options = self._plugins.read_sink_options(self._index)
        column = sink.choose_column(options, Field("", Type("timestamp")))
        return column is not None and column.type.kind == "datetime"

    def _review_record(self, stored: ZoneRecord, history: SinkHistory) -> ZoneRecord:
        """Return the stored record, updated with whether the servers now have other zones. The table keeps its zones.

        If they differ, `kept` names the run that warns of it, so that the user is not warned in every run.
        """
        job = self._info.job
        if job.past is None or job.key.kind == JobKind.PUBLISH or job.replay:
            return stored
        wanted = self._choose_server_zones()
        if wanted == stored.zones:
            return ZoneRecord(stored.zones)

        # A run without rows converts nothing, so it leaves the warning to the next one.
        kept = stored.kept if history.identity else None
        is_known = kept is not None and kept.wanted == wanted
        if kept and is_known and (kept.generation != job.generation or kept.run <= job.past.last_run_with_records):
            return stored
        return ZoneRecord(stored.zones, KeptZones(wanted, job.generation, job.sink_run))

    def accepts_history(self, history: SinkHistory) -> bool:
        """Choose the zones, and check that the rows which were read so far may be stored in this table."""
        zones = self.choose_zones(history)
        return not (self._assumes_utc and zones.source != UTC) and not self._would_mix_zones(history)

    async def adopt_history(self, history: SinkHistory) -> None:
        """Choose the zones before the identity is stored. Raises Permanent if the table would mix two of them."""
        await self._ask_source_server(history)
        if self.choose_zones(history) != UTC_ZONES and _read_record(history) is None and not self._stated:
            await self._adopt_mirrored_tables(history)
        if self._would_mix_zones(history):
            stored = msgspec.structs.astuple((_read_record(history) or NO_RECORD).zones)
            names = " and ".join(sorted(set(stored) - {self._stated}))
            refresh = self._info.suggest_rerun(stream=self._info.stream_name)
            remedy = f"To replace them, {refresh}" if history.identity else "Write to another table"
            raise Permanent(
                f"data_timezone is {self._stated}, but the rows in the sink were written in {names}. {remedy}, "
                "or remove data_timezone",
                code="options",
                fault=Fault(remedies=(FULL_REFRESH,) if history.identity else ()),
            )

    async def _adopt_mirrored_tables(self, history: SinkHistory) -> None:
        """Let a new change stream take the zones in which other tasks have filled its sink tables.

        A change stream records one set of zones for all its tables, so the first table with other zones decides.
        """
        plugins = self._plugins
        table = self._info.spec.sink[self._index]
        if not (self._info.captures_changes and has_placeholder(table) and get_traits(table).has_dialect):
            return

        with blame_endpoint("source"):
            async with plugins.open_source() as source:
                names = await source.list_streams()
        for name in names:
            with contextlib.suppress(Permanent):  # such as an invalid name, which stops only that table
                async with plugins.open_sink_table(fill_stream_name(table, name)) as sink:
                    record = _read_record(
                        await require_capability(sink, Verifiable).read_history(self._info.job.key.task)
                    )
                if record is not None and record.zones != self.record.zones:
                    self._record = self._review_record(record, history)
                    return

    def _would_mix_zones(self, history: SinkHistory) -> bool:
        stored = _read_record(history)
        if not self._stated or stored is None or stored.zones == self.record.zones:
            return False
        job = self._info.job
        starts_over = bool(history.identity) and (job.generation > history.generation or not history.run)
        replaces_rows = job.mode == "full" and not self._info.keeps_deleted_rows(self._index)
        return not (starts_over or replaces_rows)

    def report_use(self, use: ZoneUse) -> None:
        record = self.record
        zone = _get_zone(record.zones, use)
        notices = self._plugins.notices
        text = f"{_SUBJECTS[use]} in the time zone {zone}"
        job = self._info.job

        if record.kept and (wanted := _get_zone(record.kept.wanted, use)) != zone:
            if (record.kept.generation, record.kept.run) == (job.generation, job.sink_run):
                notices.report(
                    as_warning(
                        f"{text}, in which the copy was begun; to use that of the server, "
                        f"{SetOption('data_timezone', wanted)}, and {self._info.suggest_rerun()}"
                    )
                )
        elif self._has_scope and not self._stated:
            server = self._sink_server if use in ("to_instant", "step") else self._plugins.source_server.zone
            if server not in (None, UTC):
                notices.add_task_note(f"{text}; to use that of the server, {SetOption('data_timezone', server)}")
        elif use == "to_local" and zone == UTC != record.zones.source:
            remedy = SetOption("data_timezone", record.zones.source)
            notices.add_task_note(f"{text}, because {record.zones.source} repeats an hour; for local times, {remedy}")
        elif use in ("to_local", "to_instant") and zone != UTC:
            notices.add_task_note(text)


def _get_zone(zones: TableZones, use: ZoneUse) -> str:
    return {"to_local": zones.to_local, "to_instant": zones.to_instant, "step": zones.to_instant}.get(use, zones.source)


def _read_record(history: SinkHistory) -> ZoneRecord | None:
    """Return the zones that this task, or else another one, has recorded for a table.

    A table that was written without such a record gets `NO_RECORD`, which means UTC. None means a new table.
    """
    for identity in (history.identity, *history.others.values()):
        with contextlib.suppress(msgspec.DecodeError):
            record = msgspec.json.decode(identity, type=_StoredIdentity).time_zones
            return record if history.identity else replace(record, kept=None)
    return NO_RECORD if history.run or history.others else None
