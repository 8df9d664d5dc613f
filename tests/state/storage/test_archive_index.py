"""The index of the archive, against a plain filter over all its rows."""

import itertools
import random
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from state.envelope import Writer
from state.snapshot import VERSION, Snapshot
from state.storage.archive import Archive, ArchiveRow
from state.storage.archive_index import ALL_SLOTS, RowSearch
from state.storage.check import salvage_archive
from tests.support.archive_rows import make_row
from tests.support.memory_archive import MemoryArchive

STATES = ["succeeded", "failed", "partial", "cancelled"]
A, B = Writer("a.1"), Writer("b.1")
Rows = dict[tuple[int, str], ArchiveRow]


def draw_row(rng: random.Random) -> ArchiveRow:
    batch = rng.choice(["", "one", "two"])
    return replace(
        make_row(f"s{rng.randrange(30)}", ended_ms=rng.randrange(20), lasting=rng.random() < 0.3),
        states={state: rng.randint(1, 3) for state in rng.sample(STATES, rng.randrange(3))},
        tenant=rng.choice("tu"),
        batch=batch,
        created_ms=rng.randrange(10) if batch else 0,
    )


def compare_searches(archive: Archive, rows: Rows, rng: random.Random) -> None:
    for _ in range(15):
        search = RowSearch(
            rng.sample(STATES, rng.randint(1, 4)),
            rng.choice([ALL_SLOTS, range(1, 3)]),
            rng.choice([None, "t"]),
            rng.choice([None, "one"]),
            is_named=rng.random() < 0.2,
            ended_after_ms=rng.choice([-1, 10]),
            by_end=rng.random() < 0.5,
            is_descending=rng.random() < 0.5,
            batched=rng.choice([None, None, False, True]),
        )
        wanted = [
            (row.ended_ms if search.by_end else 0, key)
            for key, row in rows.items()
            if key[0] in search.slots and row.ended_ms > search.ended_after_ms and row.states.keys() & search.states
            if search.tenant in (None, row.tenant) and search.batch in (None, row.batch)
            if row.name or not search.is_named
            if search.batched in (None, bool(row.batch))
        ]
        found = [(slot, row.submission) for slot, row in archive.search_rows(search)]
        assert found == [key for _, key in sorted(wanted, reverse=search.is_descending)], search


def compare_sums(archive: Archive, rows: Rows) -> None:
    counts = Counter[tuple[int, str, str]]()
    batches: dict[tuple[str, str], int] = {}
    for (slot, _), row in rows.items():
        counts.update({(slot, row.tenant, state): tasks for state, tasks in row.states.items()})
        if row.batch and row.states:
            batches[row.tenant, row.batch] = min(row.created_ms, batches.get((row.tenant, row.batch), 99))
    assert {(slot, *key): n for slot, sums in archive.counts.items() for key, n in (+sums).items()} == counts
    assert {batch[:2]: batch.created_ms for batch in archive.list_batches(None, 9, ())} == batches


@pytest.mark.parametrize("seed", range(3))
def test_searches_and_counts_follow_each_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr("state.storage.archive.MIN_PAGE_ROWS", 1)
    monkeypatch.setattr("state.storage.archive.ROWS_PER_INDEXING_STEP", 10)
    rng = random.Random(seed)
    path = tmp_path / "a.sqlite"
    rows: Rows = {}
    for turn in range(8):
        with closing(Archive(path)) as archive:
            compare_sums(archive, rows)
            for _ in range(20):
                slot, row = rng.randrange(4), draw_row(rng)
                archive.stage_row(slot, row)
                rows[slot, row.submission] = row
            for key in rng.sample(sorted(rows), 5):
                archive.stage_deletion(key[0], rows.pop(key))
            compare_searches(archive, rows, rng)
            archive.commit()
            compare_searches(archive, rows, rng)
            compare_sums(archive, rows)

            # These are the statements of version 3.3.0, which does not know the index.
            row = draw_row(rng)
            archive._put_row(0, row)
            rows[0, row.submission] = row
            archive._writer.execute("delete from archived where lasting = 0 and ended_ms < ?", (2,))
            rows = {key: row for key, row in rows.items() if row.lasting or row.ended_ms >= 2}
        if turn == 4:
            with closing(sqlite3.connect(path)) as db, db:
                db.execute("update task_counts set tasks = 99")
            assert salvage_archive(path) == []


def test_a_search_takes_as_many_steps_among_many_other_rows() -> None:
    archive = MemoryArchive()
    rare = replace(make_row("rare", ended_ms=500, lasting=True), tenant="small", batch="tiny")
    archive.stage_row(500, replace(rare, states={"failed": 1, "succeeded": 1}))
    filters = [
        RowSearch(),
        RowSearch(states=["failed"]),
        RowSearch(tenant="small"),
        RowSearch(batch="tiny"),
        RowSearch(batch="huge"),
        RowSearch(is_named=True),
        RowSearch(batched=False),
        RowSearch(batched=False, is_named=True),
        RowSearch(batched=False, batch="huge"),
    ]
    orders = list(itertools.product([False, True], repeat=2))
    searches = [each._replace(by_end=by_end, is_descending=down) for each in filters for by_end, down in orders]
    searches += [each._replace(slots=range(500, 501)) for each in filters]

    def count_steps(search: RowSearch) -> int:
        steps = itertools.count()
        archive._reader.set_progress_handler(lambda: next(steps) < 0, 1)
        list(itertools.islice(archive.search_rows(search), 40))
        archive._reader.set_progress_handler(None, 1)
        return next(steps)

    costs = []
    for numbers in (range(450, 550), range(1000)):
        for number in numbers:
            archive.stage_row(number, replace(make_row("usual", ended_ms=number), batch="huge"))
        archive.commit()
        costs.append(list(map(count_steps, searches)))
    assert [search for search, few, many in zip(searches, *costs, strict=True) if many > 1.2 * few] == []


def test_a_row_is_missed_unless_its_heads_are_known_to_be_reached(tmp_path: Path) -> None:
    with closing(Archive(tmp_path / "a.sqlite")) as archive:
        archive.stage_row(3, make_row("early"), {A: 1})
        archive.stage_row(3, make_row("late"), {A: 1, B: 2})
        archive.stage_row(3, make_row("repaired"))
        archive.stage_row(3, make_row("rewritten"), {A: 1})
        archive.stage_snapshot(3, encode(Snapshot(VERSION, 3, {A: 5}, {}, {}, [])))
        assert archive.list_missed_rows(3, {A: 1, B: 1}) == ["late", "repaired"]
        archive.commit()
        archive._put_row(3, make_row("rewritten"))  # as version 3.3.0 does

    with closing(Archive(tmp_path / "a.sqlite")) as archive:
        assert archive.list_missed_rows(3, {A: 4}) == ["late", "repaired", "rewritten"]
        assert archive.list_missed_rows(3, {A: 5, B: 2}) == ["repaired"]


def test_a_batch_is_active_during_its_runs_and_not_between_them() -> None:
    archive = MemoryArchive()
    for night in (100, 200):
        archive.stage_row(0, replace(make_row(str(night), ended_ms=night + 10), batch="nightly", created_ms=night))
    archive.commit()
    assert [at for at in (50, 105, 150, 205, 250) if archive.find_active_batches(at, 300)] == [105, 205]
    assert archive.find_active_batches(150, 209) == {("t", "nightly")}
