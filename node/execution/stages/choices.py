"""The stage that tells the user which options a source has chosen by itself, and proposes a key."""

from collections.abc import Sequence

from collect_node.plugin import Batch, Record
from node.core.protocol.run_notes import CHOICES, PROPOSED_KEY
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.pipeline.stage import Stage
from node.execution.pipeline.versions import ID_FIELDS
from plugins.catalog.capabilities import ChoosesOptions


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

    _has_seen_records = False
    _reported_choices = ""

    async def apply(self, batch: Batch) -> Batch:
        choices = _describe_choices(self.source.plugin)
        if choices != self._reported_choices:
            self._reported_choices = choices
            report_choices(choices, self.plugins.notices)

        if batch.records and not self._has_seen_records:
            self._has_seen_records = True
            info = self.plugins.info
            if self.plugins.process_host.policy.is_attended:  # a task gets the proposal from `collect try`
                self.plugins.notices.add_note(PROPOSED_KEY, propose_key(info, batch.records))
        return batch
