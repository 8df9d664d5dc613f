"""The stage that tells the user which options a source has chosen by itself, and proposes a key."""

from collections.abc import Sequence

from collect_node.plugin import Batch, Record
from node.core.protocol.run_notes import CHOICES, PROPOSED_KEY
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.pipeline.stage import Stage
from node.execution.pipeline.versions import ID_FIELDS
from plugins.catalog.capabilities import ChoosesOptions

MAX_COMPARED_IDS = 100_000
"""If so many ids are unique, the field looks like a key. They take about 10 MB."""


def propose_key(info: JobInfo, records: Sequence[Record]) -> list[str]:
    """Return `[field]` if a field such as `id` is unique in `records`, and a sink without a key could upsert by it.

    Otherwise return `[]`.
    """
    could_upsert = any(
        not table.get("key") and "upsert" in info.get_sink_traits(index).modes
        for index, table in enumerate(info.spec.sink)
    )
    if not (could_upsert and records):
        return []

    fields = {name.casefold(): name for name in records[0]}
    for name in filter(None, map(fields.get, ID_FIELDS)):
        ids = {record[name] for record in records if isinstance(record.get(name), int | str)}
        if len(ids) == len(records):
            return [name]
    return []


def _describe_choices(source: object) -> str:
    return source.describe_choices() if isinstance(source, ChoosesOptions) else ""  # a replay has another source


def report_choices(choices: str, notices: JobNotices) -> None:
    """Add a note with the result of `ChoosesOptions.describe_choices`."""
    if choices:
        notices.add_note(CHOICES, choices.split("; "))


class ChoicesStage(Stage):
    """The stage that tells the user which options a source has chosen by itself, such as how to page through an API.

    In a command such as `collect copy`, it also proposes a key.
    """

    _key: list[str] | None = None
    """The result of `propose_key` for all rows so far; None before the first one."""
    _ids: set[object]
    _reported_choices = ""

    async def apply(self, batch: Batch) -> Batch:
        choices = _describe_choices(self.source.plugin)
        if choices != self._reported_choices:
            self._reported_choices = choices
            report_choices(choices, self.plugins.notices)

        # A task gets the proposal from `collect try`. A run from a cursor does not see the earlier ids.
        if batch.records and self.plugins.process_host.policy.is_attended and self.plugins.info.job.cursor is None:
            self._check_key(batch.records)
        return batch

    def _check_key(self, records: Sequence[Record]) -> None:
        if self._key is None:
            self._key = propose_key(self.plugins.info, records)
            self._ids = set()
        if not self._key or len(self._ids) >= MAX_COMPARED_IDS:
            return

        expected = len(self._ids) + len(records)
        values = (record.get(self._key[0]) for record in records)
        self._ids.update(value for value in values if isinstance(value, int | str))
        if len(self._ids) < expected:
            self._key = []

    def on_source_end(self) -> None:
        if self._key:
            self.plugins.notices.add_note(PROPOSED_KEY, self._key)
