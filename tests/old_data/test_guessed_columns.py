"""A guessed column is widened although the state of its table does not say what it holds."""

import pytest

from tests.plugins.databases import name_state_table, shared
from tests.plugins.sql.writing.guessed_columns import USUAL, store_rows, worker
from tests.support.group_commits import Worker

__all__ = ["shared", "worker"]
pytestmark = pytest.mark.slow


@pytest.mark.core("mariadb")
@pytest.mark.parametrize("worker", ["mariadb"], indirect=True)
async def test_a_warning_names_the_zone_that_cannot_be_restored(worker: Worker) -> None:
    """Version 3.4.0 has not recorded whether the times in a column had a zone."""
    await store_rows(worker, 0, [USUAL])
    worker.session.run(f"DELETE FROM {name_state_table(worker.session.url, 'owned')} WHERE claim = 'holds'")
    assert not (await store_rows(worker, 1, [USUAL])).counts.warnings

    [warning] = (await store_rows(worker, 2, [{"zoned": "unknown"}])).counts.warnings
    assert "have lost any zone, and are in UTC" in warning
