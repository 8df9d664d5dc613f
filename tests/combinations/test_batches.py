"""Batches of small tasks fill one table. They run in bundles, and share their statements and commits.

Each task reads one page of an API. The model sees the pages of a batch as one run of one task.
"""

import contextlib
import datetime as dt
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.json import Encoder

from collect_node.plugin import Record
from collect_node.schema.tasks import TERMINAL
from tests.combinations import api
from tests.combinations.cases import GROUP_SINKS, PARTS, Case
from tests.combinations.driver import build_spec
from tests.combinations.history import SECRET, count_rows, describe_difference
from tests.combinations.mesh import Mesh, poll
from tests.combinations.model import BAD_PRICE, Model
from tests.combinations.sinks import SinkTable
from tests.combinations.sources import TABLE
from tests.combinations.transforms import TRANSFORMS
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]

SINKS = (*GROUP_SINKS, "mongodb")
"""The sinks that commit several tasks together."""
PAGES = 20
"""The pages of a batch. That is more than one bundle."""


def list_cases(sink: str) -> Iterator[Case]:
    """Pair the sink with each transform, key and table. The next sink gets the other pairs of these."""
    shift = SINKS.index(sink)
    for index, transform in enumerate(PARTS["transform"]):
        key = PARTS["key"][(index + shift) % 4]
        table = PARTS["table"][(index // 4 + shift) % 2]
        yield Case("http", "full", "one-table", "direct", key, transform, sink, table, "default")


class Backlog:
    """The batches of one case. Page `n` has the rows with the ids `n`, `n + PAGES` and so on."""

    def __init__(self, case: Case, mesh: Mesh, servers: Callable[[str], Any]) -> None:
        self._case = case
        self._client = mesh.main
        self._name = f"{case.sink}-{case.transform}"
        self._folder = mesh.root / self._name
        self._folder.mkdir()
        self._url = f"{servers('rest_api')}{self._folder}"
        self._model = Model(case)
        self._sink = SinkTable(case, servers, self._folder)
        self._serials = itertools.count(1)

    def play(self) -> None:
        with contextlib.closing(self._model.db):
            self._fill_table()
            self._add_odd_pages()
            self._follow_batch()
            if TRANSFORMS[self._case.transform].hides:  # not in all cases, because it takes seconds
                self._wait_out_outage()
                self._pass_bad_ids()
            self._sink.check_definition()

    def _fill_table(self) -> None:
        """All tasks find no table, or the user's empty one."""
        rows = self._change_rows(range(2 * PAGES))
        self._model.run()
        if self._case.table == "user-table":
            self._sink.create_table(self._model.read_copy()[0], self._model.choose_key())
        self._check_batch(self._submit_pages("first", rows), succeeded=PAGES)

    def _add_odd_pages(self) -> None:
        """One task each has a bad row, a new column, a larger number and no page. The others must not notice."""
        first = PAGES if self._case.has_key else 2 * PAGES  # an upsert also updates rows of the first batch
        keys = range(first, first + 2 * PAGES)
        self._change_rows(keys)
        self._model.change_source(f"UPDATE {TABLE} SET price = '{BAD_PRICE}', qty = 12 WHERE id = {first + 1}")
        self._model.change_source(f"UPDATE {TABLE} SET qty = 5000000000 WHERE id = {first + 2}")
        if not TRANSFORMS[self._case.transform].hides:  # to the first run of a task, no column is new
            self._model.change_source(f"ALTER TABLE {TABLE} ADD COLUMN contact text")
            self._model.change_source(f"UPDATE {TABLE} SET contact = email WHERE id = {first + 3}")
        self._model.run()

        rows = [row for row in self._model.read_source() if row["id"] in keys]
        batch = self._submit_pages("odd", rows, self._build_task("missing"))
        self._check_batch(batch, succeeded=PAGES - 1, partial=1, failed=1)
        [rejecting] = self._client.iter_tasks(batch=batch, state=["partial"])
        [letter] = self._client.list_dead_letters(rejecting.id).items
        assert letter.record["price"] == BAD_PRICE
        assert self._case.transform != "mask" or SECRET not in str(letter)

        retried = self._client.control_tasks("retry", batch=batch)
        self._check_batch(batch, succeeded=PAGES - 1, partial=1, failed=1)
        assert retried == 1, "only the failed task runs again"

    def _follow_batch(self) -> None:
        """One task of a batch starts at a stated time. A task with `after_batch` updates its row, and must win."""
        self._model.change_source(f"DELETE FROM {TABLE} WHERE price = '{BAD_PRICE}'")
        first = 4 * PAGES
        *rows, late_row = self._change_rows(range(first, first + PAGES + 1))
        start = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=2)
        late = self._build_task(self._write_page("late", [late_row])) | {
            "schedule": start.isoformat(timespec="seconds")
        }
        last_rows = self._change_rows([late_row["id"] if self._case.has_key else late_row["id"] + 1])
        last = self._build_task(self._write_page("last", last_rows))
        self._model.run()

        batch = self._submit_pages("timed", rows, late)
        waiting = self._client.submit_task(last | {"after_batch": batch}).id
        assert poll(lambda: self._client.get_task(waiting).state in TERMINAL), self._client.explain_task(waiting)
        self._check_batch(batch, succeeded=PAGES + 1)

    def _wait_out_outage(self) -> None:
        """The API is down until the batch says so."""
        rows = self._change_rows(range(6 * PAGES, 7 * PAGES))
        self._model.run()
        mark = self._folder / api.OUTAGE_MARK
        mark.touch()
        batch = self._submit_pages("outage", rows)
        assert poll(lambda: bool(self._client.get_batch(batch).outages)), self._client.get_batch(batch)
        mark.unlink()
        self._check_batch(batch, succeeded=PAGES)

    def _pass_bad_ids(self) -> None:
        """A batch ends with a run of bad ids. Its health checks read a page again, which must not be stored twice."""
        rows = self._change_rows(range(7 * PAGES, 8 * PAGES))
        self._model.run()
        batch = self._submit_pages("ids", rows)
        self._check_batch(batch, succeeded=PAGES)

        retry = {"retry": {"attempts": 2, "delay": 0.1}}
        bad = [self._build_task(f"{api.BAD_ID}-{number}") | retry for number in range(PAGES)]
        assert not self._client.submit_bulk(Encoder().encode_lines(bad), batch=batch).rejected
        self._check_batch(batch, succeeded=PAGES, failed=PAGES)

    def _change_rows(self, keys: Iterable[int]) -> list[Record]:
        """Insert the rows into the model's source, or replace them. A filter leaves out every seventh."""
        rows = []
        for key in keys:
            serial = next(self._serials)
            code = f"{SECRET}-{key}"
            row = {"id": key, "code": code, "qty": 10 + serial if key % 7 else 1, "price": str(serial)}
            row |= {"email": f"{code}@example.org", "note": f"é {serial}", "city": "Köln", "version": serial}
            self._model.change_source(f"DELETE FROM {TABLE} WHERE id = {key}")
            self._model.change_source(f"INSERT INTO {TABLE} ({', '.join(row)}) VALUES {tuple(row.values())}")
            rows.append(row)
        return rows

    def _write_page(self, page: str, rows: list[Record]) -> str:
        documents = [{name: value for name, value in row.items() if value is not None} for row in rows]
        (self._folder / f"{page}{api.SUFFIX}").write_text(json.dumps(documents))
        return page

    def _build_task(self, page: str) -> dict[str, Any]:
        source = {"plugin": "http", "url": f"{self._url}/{page}"}
        spec = build_spec(self._case, source, self._sink.locate_table(), self._model.choose_key())
        spec["sink"].setdefault("mode", "append")
        del spec["expect"]  # it would keep the task out of a bundle
        return spec

    def _submit_pages(self, step: str, rows: list[Record], *others: dict[str, Any]) -> str:
        """Submit a task for each page and the `others` as one batch, and return its name."""
        pages = [self._write_page(f"{step}-{number}", rows[number::PAGES]) for number in range(PAGES)]
        batch = f"{self._name}-{step}"
        result = self._client.submit_bulk(Encoder().encode_lines([*map(self._build_task, pages), *others]), batch=batch)
        assert not result.rejected, result.rejected
        return batch

    def _check_batch(self, batch: str, **states: int) -> None:
        assert self._client.wait_for_batch(batch, timeout=HANG_TIMEOUT).state == "finished"
        tasks = list(self._client.iter_tasks(batch=batch))
        errors = {task.last_error for task in tasks}
        assert Counter(task.state for task in tasks) == states, f"in the batch {batch}: {errors}"

        wanted, stored = count_rows(self._model.read_copy()), count_rows(self._sink.read_rows())
        assert stored == wanted, f"after the batch {batch}:\n{describe_difference(wanted, stored)}"


@pytest.mark.core("sqlite")
@pytest.mark.parametrize("sink", SINKS)
def test_the_shared_table_equals_the_model(sink: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    faults = []
    with contextlib.closing(Mesh(tmp_path)) as mesh:
        for case in list_cases(sink):
            try:
                Backlog(case, mesh, request.getfixturevalue).play()
            except AssertionError as error:
                faults.append(f"{case}\n{error}")
    if faults:
        pytest.fail("\n\n".join(faults), pytrace=False)
