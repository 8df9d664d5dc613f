"""A copy with `on_delete` continues a table whose identity names no filter or no provenance."""

import re

import pytest

from tests.node.commands.copy.conftest import _home, read_error
from tests.node.commands.copy.nightly_copies import (
    DELETE,
    FULL,
    NIGHTLY,
    change,
    create_shop,
    follow_remedy,
    read_numbers,
    run_night,
)

__all__ = ["_home"]
pytestmark = pytest.mark.slow


def test_twins_that_are_separate_writers_warn_until_they_are_joined() -> None:
    create_shop()
    run_night(*NIGHTLY)
    # This hides the twin for one run. Version 3.1.0 does not look for it.
    change("UPDATE _collect_identities SET identity = json_remove(identity, '$.row_filter')", "copy.db")
    run_night(*FULL, *DELETE)
    run_night(*NIGHTLY)
    assert run_night(*FULL, *DELETE) == []

    def run_week(key: int) -> list[str]:
        change(f"INSERT INTO t VALUES ({key}, {key}), ({key + 1}, {key + 1})")
        run_night(*NIGHTLY)
        change(f"DELETE FROM t WHERE id = {key}")
        return run_night(*FULL, *DELETE)

    [warning] = run_week(6)
    assert re.search(r"keeps 1 row .* empty the table", warning)
    change("DELETE FROM t", "copy.db")
    run_night(*FULL, *DELETE)
    assert (run_week(8), read_numbers()) == ([], [1, 2, 3, 4, 5, 7, 9])


@pytest.mark.parametrize("reloads", [False, True])
def test_the_history_of_an_older_version_stays_until_it_is_confirmed(*, reloads: bool) -> None:
    create_shop()
    run_night(*NIGHTLY, *DELETE)
    change("UPDATE _collect_identities SET identity = json_remove(identity, '$.provenance')", "copy.db")
    change("DELETE FROM t WHERE id = 2")
    remedy = follow_remedy(run_night(*NIGHTLY, *DELETE))
    if reloads:
        assert "would delete" in read_error(*NIGHTLY, *DELETE, "--reload", code=2)[1]
        remedy = ["--reload", "--yes"]
    assert follow_remedy(run_night(*NIGHTLY, *DELETE, "--yes"))
    assert read_numbers() == [1, 2, 3, 4, 5]
    assert (run_night(*NIGHTLY, *DELETE, *remedy), read_numbers()) == ([], [1, 3, 4, 5])
    assert run_night(*NIGHTLY, *DELETE) == []
