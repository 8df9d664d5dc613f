"""Counts the records of a shard and reports its progress.

Reports between commits show what was read so far. Their position, `written`, `max_cursor` and dead letters cover
committed row batches only, and so does everything in the last report. The next attempt reads the rest again.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypedDict

import msgspec

from collect_node._data.ordering import is_text_cursor, resume_maximum
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import as_warning
from collect_node.plugin import Batch, Checkpoint, Dropped, Permanent, Position, Record, Retryable
from node.base.problems import Refused
from node.core.forecast.streams import MAX_STREAMS, SAMPLE_SIZE, is_storable_name, update_profile
from node.core.protocol.jobs import (
    DeadLetter,
    JobCounts,
    JobKind,
    JobReport,
    JobStep,
    ProgressReport,
    explain_missing_cursor,
    explain_unusable_run,
)
from node.execution.host.dead_letters import DELETES_HELD_BACK, DeadLetters, add_digests
from node.execution.host.plugin_calls import StoreDeadLetters, StoreGaps
from node.execution.host.plugin_host import Cadence
from node.execution.host.plugins import UNENCODABLE, JobPlugins
from node.execution.host.records import list_cursor_values, list_first_records
from node.execution.pipeline.bookmarks import hash_parts
from node.execution.pipeline.future_times import select_present_values
from node.execution.pipeline.sink_conflicts import explain_lost_commits
from node.execution.pipeline.sinks import is_same_position
from state.facts import STAGES, Drops, Fields, StageTimes, StreamProfile, merge_drop_counts, merge_fields

_LEDGER_TIMEOUT = 600.0
"""Seconds for which a shard tries again if no replica stores its dead letters or gaps."""
MAX_EXAMPLE_LENGTH = 100
"""Characters kept of the example for a dropped record."""


def _name_target(letter: DeadLetter, target: str) -> DeadLetter:
    digest = hash_parts(letter.stream, letter.shard, letter.digest or letter.position)
    return msgspec.structs.replace(letter, shard=target, digest=digest)


def add_drops(drops: Drops, dropped: Sequence[Dropped]) -> Drops:
    """Return the counts of dropped records with those of a row batch."""
    for drop in dropped:
        drops = merge_drop_counts(drops, {drop.reason: (drop.count, drop.example[:MAX_EXAMPLE_LENGTH], drop.expected)})
    return drops


class FinalProgress(TypedDict):
    """The fields of a job's last report that describe its progress, such as position and counts; see `BaseReport`."""

    position: Any
    initial_records: int | None
    spent: StageTimes
    streams: dict[str, StreamProfile]
    max_cursor: Any
    letters: tuple[DeadLetter, ...]
    counts: JobCounts


class ShardProgress:
    """The progress of one attempt at one shard. `emit` receives the reports; times are monotonic seconds."""

    def __init__(self, plugins: JobPlugins, cadence: Cadence, emit: Callable[[JobReport], None]) -> None:
        self._job = job = plugins.info.job
        self._reported_records = self._job.results.records if self._job.results else 0
        """The number of written records that earlier attempts at a solo job have reported to the steward."""
        self.cadence = cadence
        self._emit = emit
        self._field = (job.since.field or None) if job.since else None

        self._now = plugins.process_host.monotonic
        self._reported_at = self._lap_at = self.committed_at = self._now()
        self.is_first_pass = True
        """Whether this is the first pass over the source. Records are counted only in that pass; see `sinks`."""
        self._spent = dict.fromkeys(STAGES, 0.0)

        self._live = JobCounts()
        self._recurring = bool(plugins.info.spec.name or plugins.info.spec.is_recurring)
        self._streams: dict[str, StreamProfile] = {}
        self.first_fields: list[str] = []
        """The fields of the first row batch that had no value for the cursor."""

        self._pending_cursor = self._max_cursor = resume_maximum(job.max_cursor)
        self._cursor_is_text = is_text_cursor(job.since.value) if job.since else False
        self._initial_records: int | None = None

        self._unsent_letters: list[DeadLetter] = []
        self.letters = DeadLetters(
            job.key.shard,
            allowed=job.dead_budget,
            keep=plugins.info.spec.errors.dead_letters,
            secrets=plugins.credentials.secret_values,
            list_hidden=plugins.list_hidden_fields,
        )

        self.counts = JobCounts()
        self.position: Position = job.resume
        self._reached: Position = None
        self._plugins = plugins
        self.start: Position = None
        """The position at which the uncommitted row batches begin."""

    @property
    def max_cursor(self) -> Any:
        """The highest committed value of the incremental field."""
        return self._max_cursor.to_cursor(text=self._cursor_is_text)

    @property
    def pending_cursor(self) -> Any:
        """The highest value of the incremental field in everything read, committed or not."""
        return self._pending_cursor.to_cursor(text=self._cursor_is_text)

    @property
    def records(self) -> int:
        """Records in the sink, as far as is known."""
        return (self._initial_records or 0) + self.counts.written

    @property
    def written_records(self) -> int:
        """Records that the sink has taken in all attempts, committed or not."""
        return (self._reported_records if self._initial_records is None else self._initial_records) + self._live.written

    @property
    def has_read_records(self) -> bool:
        return self._live.read > 0

    def count_publishable_records(self) -> int | None:
        """Count the records that the sink would hold after the next commit.

        Returns None if the run may not be published, or if it has uncommitted dead letters.
        """
        live = self._live
        records = (self._initial_records or 0) + live.written
        obstacle = explain_unusable_run(live.read, records, live.drops, min_records=self._job.min_records)
        obstacle = obstacle or explain_missing_cursor(self._job.since, self.pending_cursor, records)
        return None if obstacle or self.letters.uncommitted else records

    def on_sinks_opened(self, stored: Checkpoint) -> None:
        """Adopt the record count and the highest cursor value that the last sink has committed, which are in `stored`.

        The node that committed them may have died before reporting them. A job of the kind "shard" then sends a report.
        Raises SinkConflict if the sink has lost records that cannot be read again.
        """
        has_lost_records = False
        if stored.committed_records is not None:
            has_lost_records = stored.committed_records < max(self._reported_records, self.records)
            self._initial_records = stored.committed_records - self.counts.written

        if self._field is not None:
            self._max_cursor = self._max_cursor.include_cursor(stored.max_cursor)
            self._pending_cursor = self._pending_cursor.include_cursor(stored.max_cursor)

        if has_lost_records and not (self._plugins.info.replayable or is_same_position(stored.position, self.position)):
            raise explain_lost_commits(self._plugins.info)
        if self._job.key.kind == JobKind.SHARD:  # not solo jobs: they may be tiny and many
            self.send_report(self._now())

    def count_read_records(self, batch: Batch, step: JobStep) -> None:
        self._live.read += len(batch.records) + len(batch.rejected)
        self._live.bytes += batch.bytes
        self._reached = batch.end
        if batch.rejected:
            self.letters.add_rejected_records(batch, step)
        self.count_dropped_records(batch.dropped and self._plugins.binder.hide_examples(batch.dropped))

        if self._recurring and (batch.records or batch.rejected):
            profile = self._streams.get(batch.stream)
            if profile or (len(self._streams) < MAX_STREAMS and is_storable_name(batch.stream)):
                sample = [] if profile else self._sample_records(batch)
                others = len(batch.records) - len(sample) + len(batch.rejected)
                self._streams[batch.stream] = update_profile(profile, sample, others)

    def _sample_records(self, batch: Batch) -> Sequence[Record]:
        """Return the first records of a row batch, as a sample for the stream's profile.

        Decoding `EncodedRows` counts the values that it changes. That count is undone, because the sinks get the rows
        as they were.
        """
        changed = self._plugins.notices.pending.changed
        sample = list_first_records(batch.records, SAMPLE_SIZE)
        self._plugins.notices.pending.changed = changed
        return sample

    def count_dropped_records(self, dropped: Sequence[Dropped]) -> None:
        """Count the records that the source or a transform has dropped."""
        if dropped:
            self._live.drops = add_drops(self._live.drops, dropped)

    def add_new_fields(self, fields: Fields) -> None:
        """Report fields that no published run has seen."""
        self._live.fields = merge_fields(self._live.fields, fields)
        self._plugins.new_fields = self._live.fields

    def advance_cursor(self, batch: Batch) -> None:
        """Include a row batch in the highest value of the incremental field."""
        if (field := self._field) is not None:
            values = list_cursor_values(batch.records, field) if batch.max_cursor is None else [batch.max_cursor]
            highest = self._pending_cursor.include_values(values)
            present = select_present_values(self._plugins, batch, highest.best)
            self._pending_cursor = highest if present is None else self._pending_cursor.include_values(present)
            if not self.first_fields and batch.records and self.pending_cursor is None:
                self.first_fields = list(list_batch_fields(batch))

    def count_written_records(self, *, written: int = 0, skipped: int = 0) -> None:
        """Count the records of a row batch that the sinks have taken, and the records that were skipped."""
        self._live.written += written
        self._live.skipped += skipped

    def list_uncommitted_letters(self) -> list[DeadLetter]:
        stable_positions = self._job.replay or (
            self._plugins.info.source_class.deterministic and self._plugins.info.replayable
        )
        return self.letters.uncommitted if stable_positions else add_digests(self.letters.uncommitted, self.start)

    async def store_letters(self, letters: Sequence[DeadLetter]) -> bool:
        """Write dead letters to the task's ledger, and return True. Raises Retryable if the ledger cannot store them.

        Returns False in a replay, or if there is no ledger. The job's reports must then carry the dead letters.
        """
        job = self._job
        ask = self._plugins.process_host.ask
        if ask is None or job.replay:
            return False
        key = job.key
        if job.target:  # the ledger knows only the job that runs all targets of the shard
            key = self._plugins.notices.key
            letters = [_name_target(letter, job.target) for letter in letters]
        try:
            await ask(StoreDeadLetters(key, job.token, job.sink_run, job.attempt, letters))
        except UNENCODABLE as error:
            raise Permanent(f"faulty plugin: they cannot be reported ({error})", code="plugin") from None
        except Refused as refused:
            if refused.problem.status == 501:  # the worker of a runner without a ledger
                return False
            raise Retryable(f"cannot be stored: {refused}", give_up_after=_LEDGER_TIMEOUT, code="ledger") from None
        return True

    async def announce_gaps(self) -> None:
        """Store new gaps in the ledger. A run that never ends cannot end as "partial", so it raises an alert for each.

        Raises Retryable if the ledger cannot store them. The next attempt then meets the same evidence.
        """
        if not (gaps := self._plugins.notices.take_new_gaps()):
            return
        self.send_report(self._now())
        if self._plugins.info.spec.source.get("idle_timeout") == "never":
            for text in gaps:
                await self._plugins.notices.raise_alert(text, critical=True)

        ask = self._plugins.process_host.ask
        key = self._plugins.notices.key
        if ask is None or key.kind not in (JobKind.SHARD, JobKind.SOLO):
            return
        try:
            await ask(StoreGaps(key, gaps))
        except Refused as refused:
            if refused.problem.status != 501:  # the worker of a runner without a ledger
                problem = f"a gap cannot be stored: {refused}"
                raise Retryable(problem, give_up_after=_LEDGER_TIMEOUT, code="ledger") from None

    def mark_committed(self, to: Position | None, *, moved: bool, stored: bool) -> None:
        """Mark everything read so far as committed.

        Args:
            to: The position of the commit.
            moved: Whether `to` is now the lowest position of all sinks.
            stored: Whether the ledger already has the dead letters. Otherwise the next report carries them.

        """
        self._live.dead = self.letters.count
        self.committed_at = self._now()
        if notices := self._plugins.notices.take_notices():
            self._live.add_notices(notices)
            self.add_new_fields(notices.fields)

        self.counts = msgspec.structs.replace(self._live)
        self._max_cursor = self._pending_cursor
        if not stored:
            self._unsent_letters += self.list_uncommitted_letters()
        self.letters.uncommitted = []
        self.start = to
        if moved:
            self.position = to

    def roll_back(self) -> None:
        """Discard the counts of uncommitted row batches."""
        self.letters.drop_uncommitted_letters()
        self._plugins.notices.pending.changed = {}
        self._live = msgspec.structs.replace(self.counts)
        self.committed_at = self._now()  # otherwise every batch would get its own commit
        self._reached = None
        self._pending_cursor = self._max_cursor

    def record_stage_time(self, stage: str) -> None:
        """Add the time since the previous call to `stage`, one of `STAGES`."""
        now = self._now()
        self._spent[stage] += now - self._lap_at
        self._lap_at = now

    def add_stage_time(self, stage: str, seconds: float) -> None:
        self._spent[stage] += seconds

    def adopt_stage_times(self, earlier: "ShardProgress") -> None:
        """Go on from the times of a small task whose rows this shard has taken over."""
        self._spent = earlier._spent  # noqa: SLF001 -- its own class

    def _round_stage_times(self) -> StageTimes:
        return tuple([int(seconds * 1000) for seconds in self._spent.values()])

    def report_if_due(self, now: float) -> None:
        if now - self._reported_at >= self.cadence.report_seconds:
            self.send_report(now)

    def report_commit(self, *, has_letters: bool) -> None:
        """Report a commit. A change stream commits often, so it reports only when due or when it has dead letters."""
        if has_letters or not self._plugins.info.captures_changes:
            self.send_report(self.committed_at)
        else:
            self.report_if_due(self.committed_at)

    def send_report(self, now: float) -> None:
        self._reported_at = now
        self._emit_report(self._flush_letters())

    def build_final_fields(self) -> FinalProgress:
        """Return the progress fields of the job's final report."""
        return {
            "position": self.position,
            "initial_records": self._initial_records,
            "spent": self._round_stage_times(),
            "streams": self._streams,
            "max_cursor": self.max_cursor,
            "letters": self._flush_letters(),
            "counts": self._complete_counts(self.counts),
        }

    def _complete_counts(self, counts: JobCounts) -> JobCounts:
        """Return the counts with the committed `written`, and with the bound names, writes and warnings so far."""
        counts = msgspec.structs.replace(
            counts,
            written=self.counts.written,
            names=self._plugins.binder.found or None,
            writes=self._plugins.notices.sum_writes(),
        )
        self._add_warnings(counts)
        return counts

    def _add_warnings(self, counts: JobCounts) -> None:
        """Add all warnings so far. They do not wait for a commit, because none may follow."""
        info = self._plugins.info
        if self.counts.dead and any(map(info.sweeps_absent_rows, range(len(info.spec.sink)))):
            self._plugins.notices.report(as_warning(DELETES_HELD_BACK))
        for source in (self._live, self._plugins.notices.pending):
            if source.warnings:
                counts.add_notices(source.select_messages())

    def keep_uncommitted_letters(self) -> None:
        """Add the uncommitted dead letters to the last report, so that the user sees why the shard has failed."""
        self.counts.dead = self.letters.count
        self._unsent_letters += self.list_uncommitted_letters()

    def _flush_letters(self) -> tuple[DeadLetter, ...]:
        """Send the dead letters in chunks, so that no report grows too large. Returns the last chunk, unsent."""
        chunk_size = self.cadence.commit_letters
        while len(self._unsent_letters) > chunk_size:
            self._emit_report(tuple(self._unsent_letters[:chunk_size]))
            del self._unsent_letters[:chunk_size]
        last = tuple(self._unsent_letters)
        self._unsent_letters = []
        return last

    def _emit_report(self, letters: tuple[DeadLetter, ...]) -> None:
        self._emit(
            ProgressReport(
                **self._job.report_header,
                position=self.position,
                counts=self._complete_counts(self._live),
                initial_records=self._initial_records,
                max_cursor=self.max_cursor,
                letters=letters,
                reached=self._reached,
                spent=self._round_stage_times(),
            )
        )
