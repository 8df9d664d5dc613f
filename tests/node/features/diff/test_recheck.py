"""Which candidates of a comparison count, for readings in an order that real servers give only now and then."""

from types import SimpleNamespace
from typing import Any

import pytest

from collect_node._plugin.copies import ALL_ROWS, RowSelection
from node.execution.row_comparison.results import ComparisonResult, RowDifference
from node.features.diff import recheck as diff_recheck

ROW = RowDifference(kind="changed", key={"id": 1}, columns=("n",), digest="01", hashes=((0, 1),))


class LateCopy(diff_recheck.RowChecker):
    """A row that looks the same in each reading, until the task has caught up with this many different moments."""

    def __init__(self, catch_ups: int) -> None:
        self.moments, self.catch_ups = set[float](), catch_ups
        subject: Any = SimpleNamespace(catch_up=self.catch_up, task=SimpleNamespace(state="running"))
        rows: Any = SimpleNamespace(
            key=["id"],
            seeks=True,
            copy=SimpleNamespace(seeks=True),
            plugins=SimpleNamespace(info=SimpleNamespace(captures_changes=True)),
        )
        super().__init__(subject, rows, ALL_ROWS)

    async def catch_up(self, moment: float) -> None:
        self.moments.add(moment)

    async def _compare_rows(self, selection: RowSelection) -> tuple[ComparisonResult, int]:
        is_equal = len(self.moments) >= self.catch_ups
        return ComparisonResult() if is_equal else ComparisonResult(counts={"changed": 1}, differences=[ROW]), 0


@pytest.mark.parametrize(("catch_ups", "confirmed"), [(1, []), (2, []), (3, []), (1000, [ROW])])
async def test_a_value_that_the_source_had_between_two_readings_is_no_difference(
    monkeypatch: pytest.MonkeyPatch, catch_ups: int, confirmed: list[RowDifference]
) -> None:
    monkeypatch.setattr(diff_recheck, "SAMPLE_SECONDS", 0.001)
    assert await LateCopy(catch_ups).confirm_differences([ROW]) == (confirmed, [])
