"""Counts the records of a shard and reports its progress.

Reports between commits show what was read so far. Their position, `written`, `high` and dead letters cover
committed batches only, and so does everything in the last report. The next attempt reads the rest again.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from collect_node.plugin import Batch, Dropped, Position
from collect_node.plugin.ordering import get_field, is_text_cursor, resume_maximum
from node.core.forecast.streams import MOST_STREAMS, counted, is_name
from node.core.protocol.jobs import Counts, DeadLetter, Report
from node.execution.dead_letters import DeadLetters, with_digests
from node.execution.plugins import Cadence, JobPlugins
from state.facts import STAGES, Drops, Fields, Spent, StreamProfile, joined, united

SHOWN = 100
"""Characters kept of the example for a dropped record."""


class Progress:
    """The progress of one attempt at one shard. `emit` receives the reports; times are monotonic seconds."""

    def __init__(self, plugins: JobPlugins, cadence: Cadence, emit: Callable[[Report], None], now: float) -> None:
        job = plugins.job
        self._job = job
        self._cadence = cadence
        self._emit = emit
        self._field = (job.since.field or None) if job.since else None
        self._reported = self._lap_at = now
        self._spent = dict.fromkeys(STAGES, 0.0)
        self._live = Counts()
        self._recurs = bool(plugins.spec.name or plugins.spec.schedule)
        self._streams: dict[str, StreamProfile] = {}
        self._open_high = self._high = resume_maximum(job.high)
        self._text = is_text_cursor(job.since.value) if job.since else False
        self._held: int | None = None
        self._ready: list[DeadLetter] = []
        self.letters = DeadLetters(
            job.key.shard,
            allowed=job.dead_budget,
            keep=plugins.spec.errors.dead_letters,
            secrets=plugins.secret_values,
        )
        self.counts = Counts()
        self.position: Position = job.resume
        self._reached: Position = None
        self._plugins = plugins
        self.start: Position = None
        """The position at which the uncommitted batches begin."""

    @property
    def high(self) -> Any:
        """The highest committed value of the incremental field."""
        return self._high.to_cursor(text=self._text)

    @property
    def open_high(self) -> Any:
        """The highest value of the incremental field in everything read, committed or not."""
        return self._open_high.to_cursor(text=self._text)

    @property
    def records(self) -> int:
        """Records in the sink, as far as is known."""
        return (self._held or 0) + self.counts.written

    def opened(self, held: int | None, high: Any) -> None:
        """Take over what the sinks report when they are opened.

        `held`: records in the last sink; those that this attempt wrote are subtracted. `high`: the highest
        value of the incremental field that the sink stored. The node that committed it may have died before
        it reported it.
        """
        if held is not None:
            self._held = held - self.counts.written
        if self._field is not None:
            self._high, self._open_high = (
                self._high.include_cursor(high),
                self._open_high.include_cursor(high),
            )

    def read(self, batch: Batch, step: str) -> None:
        live = self._live
        live.read += len(batch.records) + len(batch.rejected)
        live.bytes += batch.bytes
        self._reached = batch.end
        if batch.rejected:
            self.letters.add_rejected(batch, step)
        self.left_out(batch.dropped)
        if self._recurs and (batch.records or batch.rejected):
            known = self._streams.get(batch.stream)
            if known or (len(self._streams) < MOST_STREAMS and is_name(batch.stream)):
                self._streams[batch.stream] = counted(known, batch.records, len(batch.rejected))

    def left_out(self, dropped: Sequence[Dropped]) -> None:
        """Count what the source or a transform has left out."""
        if dropped:
            drops: Drops = {}
            for drop in dropped:
                drops = joined(drops, {drop.reason: (drop.count, drop.example[:SHOWN], drop.expected)})
            self._live.drops = joined(self._live.drops, drops)

    def found(self, fields: Fields) -> None:
        """Report fields that no published run has found."""
        self._live.fields = united(self._live.fields, fields)

    def follow(self, batch: Batch) -> None:
        """Include the batch in the highest value of the incremental field."""
        if (field := self._field) is not None:
            values = (get_field(record, field) for record in batch.records)
            self._open_high = self._open_high.include_values(values if batch.max_cursor is None else [batch.max_cursor])

    def passed(self, *, written: int, skipped: int) -> None:
        """Count a batch that the sinks have taken."""
        self._live.written += written
        self._live.skipped += skipped

    def open_letters(self) -> list[DeadLetter]:
        """The dead letters of uncommitted batches."""
        steady = self._job.letters or (self._plugins.deterministic and self._plugins.replayable)
        return self.letters.open if steady else with_digests(self.letters.open, self.start)

    def committed(self, to: Position | None, *, moved: bool, stored: bool) -> None:
        """Everything read so far is committed.

        `moved`: `to` is now the lowest position of all sinks. `stored`: the ledger has the dead letters already.
        """
        self._live.dead = self.letters.made
        self.counts = msgspec.structs.replace(self._live)
        self._high = self._open_high
        if not stored:
            self._ready += self.open_letters()
        self.letters.open, self.start = [], to
        if moved:
            self.position = to

    def roll_back(self) -> None:
        """Discard the counts of uncommitted batches."""
        self.letters.drop_open()
        self._live = msgspec.structs.replace(self.counts)
        self._reached = None
        self._open_high = self._high

    def lap(self, stage: str, now: float) -> None:
        """Add the time since the last lap to `stage`, one of `STAGES`."""
        self._spent[stage] += now - self._lap_at
        self._lap_at = now

    def _spent_ms(self) -> Spent:
        return tuple([int(seconds * 1000) for seconds in self._spent.values()])

    def due(self, now: float) -> bool:
        return now - self._reported >= self._cadence.report_seconds

    def report(self, now: float) -> None:
        self._reported = now
        self._send(self._last_portion())

    def final(self) -> dict[str, Any]:
        """The fields of the job's last report that say how far it got."""
        return {
            "position": self.position,
            "held": self._held,
            "spent": self._spent_ms(),
            "streams": self._streams,
            "high": self.high,
            "letters": self._last_portion(),
            "counts": msgspec.structs.replace(self.counts),
        }

    def keep_open_letters(self) -> None:
        """Put the dead letters of uncommitted batches into the last report as well: they are why the shard fails."""
        self.counts.dead = self.letters.made
        self._ready += self.open_letters()

    def _last_portion(self) -> tuple[DeadLetter, ...]:
        """Send the dead letters in portions, so that no report grows too large. Returns the last portion."""
        portion = self._cadence.commit_letters
        while len(self._ready) > portion:
            self._send(tuple(self._ready[:portion]))
            del self._ready[:portion]
        last, self._ready = tuple(self._ready), []
        return last

    def _send(self, letters: tuple[DeadLetter, ...]) -> None:
        job = self._job
        self._emit(
            Report(
                key=job.key,
                state="progress",
                token=job.token,
                attempt=job.attempt,
                position=self.position,
                counts=msgspec.structs.replace(self._live, written=self.counts.written),
                held=self._held,
                high=self.high,
                letters=letters,
                reached=self._reached,
                spent=self._spent_ms(),
            )
        )
