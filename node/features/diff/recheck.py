"""Tells the rows that differ from those that are only on their way to the sink, and repairs them.

The first reading of both sides yields candidates. A candidate is dropped as soon as a later reading finds it equal. It
counts only if it differs in the same way before and after the task has caught up, and in all readings between. Several
readings are needed, because a value that changes back and forth may look the same twice. Several catch-ups are needed,
because the copy changes only when the task commits, and may hold a value that the source had between two readings.

A row that keeps changing in the source is never the same on both sides. It counts if a column differs in every reading,
and has stayed the same on one side: then the copy does not follow it. Otherwise the row is reported as unsettled.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node._data.exact_json import to_json
from collect_node._plugin.copies import RowSelection
from collect_node.grouping import chunk_by_count, group_by
from collect_node.plugin import Batch
from node.execution.row_comparison.comparison import compare_batches
from node.execution.row_comparison.repair import repair_rows
from node.execution.row_comparison.results import ComparisonResult, RowDifference
from node.features.diff.sides import StreamRows
from node.features.diff.subject import Subject

MAX_SOUGHT_KEYS = 5000
"""More candidates are checked by reading their whole shard again."""
MAX_SAMPLED_KEYS = 1000
SAMPLES = 10
SAMPLE_SECONDS = 0.1
"""Up to this many candidates are read so often around each catch-up, with this pause."""
CATCH_UPS = 3
"""How many catch-ups a candidate must outlast unchanged, if it can be read cheaply."""
ROUNDS = 3
"""How often a candidate that has changed is watched again, before it counts as unsettled."""
REPAIRED_KEYS = 5000
"""The rows of one atomic repair."""


def identify_row(difference: RowDifference) -> bytes:
    return to_json(difference.key)


def _group_by_row(differences: Iterable[RowDifference]) -> dict[bytes, list[RowDifference]]:
    """A row has several differences if it has duplicates."""
    return group_by(differences, identify_row)


def _select_keys(differences: Iterable[RowDifference]) -> RowSelection:
    return RowSelection(
        keys=list({identify_row(difference): list(difference.key.values()) for difference in differences}.values())
    )


def _describe_state(differences: Sequence[RowDifference]) -> list[tuple[str, str]]:
    """A row that is missing stays so, whatever its values are."""
    return sorted(
        (difference.kind, difference.digest if difference.kind == "changed" else "") for difference in differences
    )


@dataclass
class _Candidate:
    """A row that has differed, and is read again.

    `stale`: each column that has differed in every reading, with a side on which it has always had this hash.
    """

    differences: list[RowDifference]
    stale: set[tuple[str, int, int]]
    has_changed: bool = False


def _list_hashes(row: RowDifference) -> set[tuple[str, int, int]]:
    return {(name, *side) for name, pair in zip(row.columns, row.hashes, strict=True) for side in enumerate(pair)}


class RowChecker:
    """Compares one shard. `newer`: the differences that its last whole reading has left out, as beyond the cursor."""

    def __init__(self, subject: Subject, rows: StreamRows, part: RowSelection) -> None:
        self._subject = subject
        self._rows = rows
        self._part = part
        self.newer = 0
        self.rejected = (0, "")
        self._source_rows = 0

    async def compare_shard(self) -> ComparisonResult:
        """Read both sides once."""
        result, self.newer = await self._compare_rows(self._part)
        self._source_rows = result.source_rows
        return result

    async def _compare_sides(self, selection: RowSelection, source: AsyncIterator[Batch]) -> ComparisonResult:
        rows = self._rows
        stored = rows.read_sink(selection)
        return await compare_batches(source, stored, rows.copy, rows.key, selection=selection, ignored=rows.ignored)

    def _narrow_selection(self, differences: Sequence[RowDifference]) -> RowSelection:
        return _select_keys(differences) if self._rows.key and len(differences) <= MAX_SOUGHT_KEYS else self._part

    async def _compare_rows(self, selection: RowSelection) -> tuple[ComparisonResult, int]:
        """Compare the selected rows, and count the differences that are left out because they are beyond the cursor."""
        await self._subject.refresh()  # first, so that the copy has at least what the cursor says
        result = await self._compare_sides(selection, self._rows.read_source(selection))
        if selection is self._part:
            self.rejected = self._rows.rejected

        # Compare again without the rows beyond the cursor. If there were any, also without those that may be late.
        newer = 0
        for is_wide in (False, True):
            pending = result.counts.get("missing", 0) + result.counts.get("changed", 0)
            if not pending or (is_wide and not newer) or not self._rows.has_cursor_filter(is_wide=is_wide):
                break

            narrowed = self._narrow_selection(result.differences)
            old = await self._compare_sides(narrowed, self._rows.read_source(narrowed, is_wide=is_wide))
            counts = {
                kind: (old if kind in ("missing", "changed") else result).counts.get(kind, 0) for kind in result.counts
            }
            differences = [difference for difference in old.differences if difference.kind in ("missing", "changed")]
            differences += [
                difference for difference in result.differences if difference.kind not in ("missing", "changed")
            ]

            newer += max(0, pending - counts.get("missing", 0) - counts.get("changed", 0))
            result = replace(result, counts=counts, differences=differences, columns=old.columns)
        return result, newer

    async def confirm_differences(
        self, differences: Sequence[RowDifference]
    ) -> tuple[list[RowDifference], list[RowDifference]]:
        """Return the differences that last, and the rows that kept changing on both sides."""
        pending = {row: _Candidate(group, _list_hashes(group[0])) for row, group in _group_by_row(differences).items()}
        confirmed = list[RowDifference]()
        unsettled = list[RowDifference]()
        for _ in range(ROUNDS):
            await self._watch_candidates(pending)
            for row in [row for row, candidate in pending.items() if not candidate.has_changed]:
                confirmed += pending.pop(row).differences

        for candidate in pending.values():
            stale = tuple(sorted({name for name, _, _ in candidate.stale}))
            for difference in candidate.differences:
                if difference.kind == "changed" and stale:
                    confirmed.append(replace(difference, columns=stale, hashes=()))
                elif difference.kind == "duplicate":  # no change of the source explains a duplicate
                    confirmed.append(difference)
                else:
                    unsettled.append(difference)
        return confirmed, unsettled

    async def _watch_candidates(self, pending: dict[bytes, _Candidate]) -> None:
        """Read the candidates before and after a catch-up. Drops those that are equal, and marks those that change."""
        rows = self._rows
        began = time.time()
        samples = 0
        is_busy = False
        for candidate in pending.values():
            candidate.has_changed = False

        while pending:
            # `seeks`: that side can read single rows by key. Otherwise each sample reads the whole shard.
            is_cheap = rows.seeks and rows.copy.seeks and len(pending) <= MAX_SAMPLED_KEYS
            # In a change stream, a candidate that has not changed yet must outlast several catch-ups to be confirmed.
            repeats = rows.plugins.info.captures_changes and not all(
                candidate.has_changed for candidate in pending.values()
            )
            if is_cheap:
                max_samples = SAMPLES * (CATCH_UPS if repeats else 1)
            elif is_busy:
                max_samples = 4
            else:
                max_samples = 1
            if samples >= max_samples:
                return

            # Cheap samples have a catch-up in the middle of each series. An expensive sample always follows one.
            if rows.plugins.info.captures_changes and (samples % SAMPLES == SAMPLES // 2 or not is_cheap):
                is_live = is_busy or self._subject.task.state == "running"  # an idle task would need a further run
                await self._subject.catch_up(time.time() if is_live else began)
            await asyncio.sleep(SAMPLE_SECONDS)
            is_busy = await self._sample_candidates(pending) or is_busy
            samples = samples + 1

    async def _sample_candidates(self, pending: dict[bytes, _Candidate]) -> bool:
        """Read the candidates once more. Returns whether anything has changed."""
        selection = self._narrow_selection([candidate.differences[0] for candidate in pending.values()])
        result, _ = await self._compare_rows(selection)
        current = _group_by_row(result.differences)
        is_busy = False
        if selection is self._part:
            is_busy = result.source_rows != self._source_rows
            self._source_rows = result.source_rows

        is_complete = len(result.differences) >= sum(result.counts.values())
        for row, candidate in list(pending.items()):
            differences = current.get(row)
            if differences is None and is_complete:  # it is equal now
                is_busy = True
                del pending[row]
            elif differences is not None:
                if _describe_state(differences) != _describe_state(candidate.differences):
                    candidate.has_changed = is_busy = True
                candidate.stale = candidate.stale & _list_hashes(differences[0])
                candidate.differences = differences
        return is_busy

    async def lacks_columns(self) -> bool:
        """Check whether the copy still lacks a column after the task has caught up."""
        if not self._rows.plugins.info.captures_changes:
            return True
        await self._subject.catch_up(time.time())
        self._rows.copy = await self._rows.sink.describe_copy(self._rows.context)
        return bool((await self.compare_shard()).missing_columns)

    async def repair_differences(self, confirmed: Sequence[RowDifference]) -> list[RowDifference]:
        """Rewrite the rows, and return the differences that remain. The task's own writes take precedence."""
        rows = self._rows
        spared = list[RowDifference]()
        if self.rejected[0]:  # an extra row may be a rejected one
            spared = [difference for difference in confirmed if difference.kind == "extra"]
        repairable = [difference for difference in confirmed if difference.kind != "extra" or not spared]
        keys = _select_keys(repairable).keys or ()

        remaining = list[RowDifference]()
        for part in chunk_by_count(keys, REPAIRED_KEYS):
            await repair_rows(rows.sink, rows.context, part, rows.read_source, ignored=rows.ignored)
            remaining += (await self._compare_rows(RowSelection(keys=part)))[0].differences
        return [*spared, *(await self.confirm_differences(remaining))[0]]


def count_kinds(differences: Iterable[RowDifference]) -> Counter[str]:
    return Counter(difference.kind for difference in differences)
