"""Encodes the rows of many small tasks together, and finds the tasks whose rows do not fit. It uses no store."""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from collect_node._plugin.context import replace_internal
from collect_node.grouping import group_by
from collect_node.plugin import Batch, Columns, Permanent, PluginContext, RecordError, RecordsRefused, SinkContext
from plugins.catalog.capabilities import RunCommit
from plugins.files.writing.commits import PartFile
from plugins.shared.records.json_batches import to_json_batch

EncodedBatch = Mapping[str, tuple[Any, int]]
"""Partition -> its encoded records and their number."""
_REFUSALS = (RecordError, RecordsRefused, Permanent)


class GroupEncoder(Protocol):
    """What a group needs of the format of its files. `FileSink` describes the methods."""

    columns: list[str]

    @property
    def typed(self) -> bool: ...
    def start_group(self, first_batches: Sequence[Batch], is_guessed: Callable[[str], bool]) -> None: ...
    def encode_rows(self, batch: Batch) -> EncodedBatch: ...
    def list_typed_columns(self, columns: list[str]) -> list[str]: ...
    def write_group(
        self, run: str, encoded: Sequence[EncodedBatch], name_temp: Callable[[], str]
    ) -> list[PartFile]: ...


CreateEncoder = Callable[[PluginContext, SinkContext, list[str]], GroupEncoder]
"""The last argument has the columns of the published files."""


class GroupRows:
    """The rows of tasks of one batch. A task with a refused row leaves `commits`, and makes its dead letters alone.

    Args:
        published: The columns of the published files.
        guessed: See `PublishLog.guessed`.

    """

    def __init__(
        self, commits: list[RunCommit], create_encoder: CreateEncoder, published: list[str], guessed: Mapping[str, str]
    ) -> None:
        self.commits = commits
        self.encoded: list[EncodedBatch] = []
        self._task_batch = commits[0].plugin.internal.task_batch
        self._create_encoder = create_encoder
        self._published = published
        self._guessed = guessed
        self._notices: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        """Calls of the runs' contexts. They wait for the commit, because an attempt may be given up."""
        self._changed_values: list[tuple[Any, ...]] = []

    def encode_runs(self) -> None:
        """Set `encoder` and `encoded`, unless no run is left."""
        while self.commits:
            batches = self._start_attempt()
            merged = _merge_batches(batch for of_run in batches.values() for batch in of_run)
            try:
                self.encoded = [self.encoder.encode_rows(batch) for batch in merged]
                if self._changed_values:
                    self._trace_changed_values(batches)
            except _REFUSALS:
                self._drop_refused_runs(batches)
            else:
                return

    def report_notices(self) -> None:
        for report, arguments in self._notices:
            report(*arguments)

    def list_guessed_columns(self) -> dict[str, str]:
        """Return `PublishLog.guessed` for the version that has these rows."""
        return self._update_guesses(self.encoder.list_typed_columns(self.encoder.columns))

    def _is_guessed(self, column: str) -> bool:
        return self._update_guesses([column]).get(column) == self._task_batch

    def _update_guesses(self, columns: Iterable[str]) -> dict[str, str]:
        older = set(self.encoder.list_typed_columns(self._published))
        guessed = dict(self._guessed) | {name: self._task_batch for name in columns if name not in older}
        schemas = {batch.schema for commit in self.commits for batch in commit.batches}
        declared = {field.name for schema in schemas for field in schema.fields if not field.inferred}
        return {name: batch for name, batch in guessed.items() if batch and name not in declared}

    def _defer_notice(self, report: Callable[..., None]) -> Callable[..., None]:
        return lambda *arguments: self._notices.append((report, arguments))

    def _start_attempt(self) -> dict[RunCommit, Sequence[Batch]]:
        """Create an encoder that has seen no refused row. Returns the batches of each run in the form it takes."""
        self._notices = []
        self._changed_values = []
        # A change of the columns concerns the whole batch, so one run reports it.
        first = next((commit for commit in self.commits if commit.run.records), self.commits[0])
        context = replace(
            first.plugin,
            warn=self._defer_notice(first.plugin.report),
            count_changed_values=lambda *change: self._changed_values.append(change),
        )
        context = replace_internal(
            context,
            report_schema_change=self._defer_notice(context.internal.report_schema_change),
            report_times=self._defer_notice(context.internal.report_times),
        )
        self.encoder = self._create_encoder(context, first.shard, self._published)

        batches = {commit: commit.batches for commit in self.commits}
        if not self.encoder.typed:
            for commit in self.commits:
                count_changed = self._defer_notice(commit.plugin.count_changed_values)
                batches[commit] = [to_json_batch(batch, count_changed) for batch in commit.batches]

        with_records = ([batch for batch in of_run if batch.records] for of_run in batches.values())
        self.encoder.start_group([of_run[0] for of_run in with_records if of_run], self._is_guessed)
        return batches

    def _trace_changed_values(self, batches: Mapping[RunCommit, Sequence[Batch]]) -> None:
        """Encode each run by itself, to learn whose values were not stored exactly."""
        for commit, of_run in batches.items():
            self._changed_values = []
            for batch in of_run:
                self.encoder.encode_rows(batch)
            self._notices += [(commit.plugin.count_changed_values, change) for change in self._changed_values]

    def _drop_refused_runs(self, batches: Mapping[RunCommit, Sequence[Batch]]) -> None:
        accepted = []
        for commit, of_run in batches.items():
            with contextlib.suppress(*_REFUSALS):
                for batch in of_run:
                    self.encoder.encode_rows(batch)
                accepted.append(commit)
        fail_only_together = len(accepted) == len(self.commits)
        self.commits = [] if fail_only_together else accepted


def _merge_batches(batches: Iterable[Batch]) -> list[Batch]:
    """Join the batches that have the same schema and form."""

    def describe_form(batch: Batch) -> tuple[Any, ...]:
        return (batch.schema, batch.records.table.schema if isinstance(batch.records, Columns) else None)

    merged = []
    for alike in group_by(batches, describe_form).values():
        tables = [batch.records.table for batch in alike if isinstance(batch.records, Columns)]
        if tables:
            import pyarrow as pa

            merged.append(replace(alike[0], records=Columns(pa.concat_tables(tables))))
        else:
            merged.append(replace(alike[0], records=[record for batch in alike for record in batch.records]))
    return merged
