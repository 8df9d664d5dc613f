"""`collect copy --due`: another date is the same job."""

import shutil
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import read_result, run_copy
from tests.plugins.databases import query_sqlite

pytestmark = [pytest.mark.costly, pytest.mark.core]

DAYS = ("2026-01-01", "2026-01-02")
FILES = ("orders-{due:%F}.csv",)
FILTER = ("all.csv", "--sink-table", "orders", "--where", "day = {due:%F}")


@pytest.fixture(autouse=True)
def _files(_home: None) -> None:
    for number, day in enumerate(DAYS):
        Path(f"orders-{day}.csv").write_text(f"id,day\n{number},{day}\n")
    Path("all.csv").write_text(f"id,day\n0,{DAYS[0]}\n1,{DAYS[1]}\n")


@pytest.mark.parametrize("source", [FILES, FILTER], ids=["files", "filter"])
@pytest.mark.parametrize(
    "mode", [("--replace-by", "day"), ("--write-mode", "upsert", "--key", "id")], ids=["day", "key"]
)
def test_a_day_that_runs_twice_is_there_once_and_nothing_is_asked(
    source: tuple[str, ...], mode: tuple[str, ...]
) -> None:
    for day in (*DAYS, DAYS[0]):
        assert read_result(source[0], "out.db", *source[1:], *mode, "--due", day).warnings == []
        shutil.rmtree(Path.home())  # as in a new container
    assert query_sqlite(Path("out.db"), "SELECT id, day FROM orders ORDER BY id") == list(enumerate(DAYS))


def test_an_append_asks_before_it_repeats_a_day() -> None:
    command = (*FILES, "out.db", "--write-mode", "append", "--due")
    for day in DAYS:
        assert read_result(*command, day).warnings == []
    done = run_copy(*command, DAYS[0])
    output = " ".join(done.stderr.split())
    assert (done.returncode, f"has a run for {DAYS[0]}" in output, "--yes" in output) == (2, True, True), output
    assert query_sqlite(Path("out.db"), "SELECT id FROM orders ORDER BY id") == [(0,), (1,)]

    assert run_copy(*command, DAYS[0], "--yes").returncode == 0
    assert query_sqlite(Path("out.db"), "SELECT id FROM orders ORDER BY id") == [(0,), (0,), (1,)]


def test_an_append_asks_nothing_for_a_day_whose_rows_are_not_there() -> None:
    command = (*FILES, "out.db", "--write-mode", "append", "--due")
    read_result(*command, DAYS[0])
    Path("out.db").unlink()
    read_result(*command, DAYS[0])

    Path(f"orders-{DAYS[1]}.csv").rename("late.csv")
    assert run_copy(*command, DAYS[1]).returncode != 0
    Path("late.csv").rename(f"orders-{DAYS[1]}.csv")
    read_result(*command, DAYS[1])

    assert run_copy(*command, DAYS[1], "--full-refresh", "--yes").returncode == 0
    read_result(*command, DAYS[0])
    assert query_sqlite(Path("out.db"), "SELECT id FROM orders ORDER BY id") == [(0,), (1,)]


def test_a_task_file_takes_a_date() -> None:
    Path("orders.toml").write_text(
        """
        schedule = "30 2 * * *"
        timezone = "Asia/Tokyo"
        source = { plugin = "csv", path = "orders-{due:%F}.csv" }
        transform = [{ plugin = "fields", set = { at = "{due:%R%z}" } }]
        sink = { plugin = "sqlite", path = "out.db", table = "orders", replace_by = "day" }
        """
    )
    for day in (*DAYS, DAYS[0]):
        assert read_result("orders.toml", "--due", day).warnings == []
    assert query_sqlite(Path("out.db"), "SELECT day, at FROM orders ORDER BY id") == [(d, "02:30+0900") for d in DAYS]


def test_the_windows_of_a_task_file_meet_when_the_clocks_change() -> None:
    Path("orders.toml").write_text(
        """
        schedule = "30 2 * * *"
        timezone = "Europe/Berlin"
        source = { plugin = "csv", path = "all.csv" }
        transform = [{ plugin = "fields", set = { since = "{due-1d:%d. %R}", until = "{due:%d. %R}" } }]
        sink = { plugin = "sqlite", path = "out.db", table = "orders", mode = "append" }
        """
    )
    for day in ("2026-03-29", "2026-03-30"):
        read_result("orders.toml", "--due", day)
    windows = query_sqlite(Path("out.db"), "SELECT DISTINCT since, until FROM orders ORDER BY 1")
    assert windows == [("28. 02:30", "29. 03:00"), ("29. 03:00", "30. 02:30")]


def test_a_constant_with_the_date_does_not_restart_a_cursor() -> None:
    arguments = ("all.csv", "out.db", "--incremental", "id", "--write-mode", "append", "--compute", "seen = {due:%F}")
    assert [read_result(*arguments, "--due", day).rows for day in DAYS] == [2, 0]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("all.csv", "out.db", "--due", DAYS[0]), "does not use {due}"),
        ((*FILES, "out.db", "--due", DAYS[0]), "replace_by"),
        ((*FILES, "out.db", "--replace-by", "day", "--due", "..".join(DAYS)), "name one of them"),
    ],
)
def test_refusals(arguments: tuple[str, ...], words: str) -> None:
    done = run_copy(*arguments)
    assert (done.returncode, words in done.stderr) == (2, True), done.stderr
