"""The search for late rows in a task that upserts, against a table that is a dict."""

import random

import pytest
from msgspec.structs import replace

from collect_node._plugin.context import replace_internal
from collect_node.plugin import Since
from collect_node.plugin.testing import make_context
from plugins.shared.reading import overlap
from tests.plugins.sample_data import make_request

EPOCH = 1_700_000_000


class Upsert:
    """Copies `source`, which maps keys to cursor values, to `copy`."""

    def __init__(self, *, hides_key=False):
        self.source = {}
        self.copy = {}
        self.state = {}
        self.cursor = None
        self.now = 0
        self.windows = 0
        context = replace(make_context(None), clock=lambda: self.now)
        self._context = replace_internal(context, hides_field=lambda *_: hides_key)

    def _read_window(self, window):
        self.windows += 1
        return window.select_rows((value, key) for key, value in self.source.items())

    def run(self):
        """Return the number of rows below the cursor that the run has read."""
        since = Since("at", self.cursor, inclusive=True, keyed=True)
        request = make_request(mode="incremental", since=since, source_state=dict(self.state))
        high = max(self.source.values())
        search = overlap.search_late_rows(self._context, request, self.state, table="t", key=["id"], high=high)
        start = overlap.run_search(search, self._read_window)

        low = self.cursor if start is None else start
        rows = {key: value for key, value in self.source.items() if low is None or value >= low}
        self.copy |= rows
        repeated = sum(self.cursor is not None and value < self.cursor for value in rows.values())
        self.cursor = max(high, self.cursor or high)
        return repeated


@pytest.mark.parametrize("notes", ["digests", "checksums", "too many", "hidden"])
@pytest.mark.parametrize("seed", range(3))
def test_rows_that_are_up_to_five_minutes_late_arrive(monkeypatch, notes, seed):
    monkeypatch.setattr(overlap, "OVERLAP_ROWS", 5)
    monkeypatch.setattr(overlap, "MAX_DIGESTS", 3 if notes == "checksums" else 1000)
    monkeypatch.setattr(overlap, "MAX_CHECKED_ROWS", 20 if notes == "too many" else 1000)
    chance = random.Random(seed)
    task = Upsert(hides_key=notes == "hidden")
    task.source = {-number: EPOCH - 100 * number for number in range(1, 10)}
    commits = []
    while task.now < 4000:
        task.now += chance.choice([1, 10, 60, 60, 400])
        for _ in range(chance.choice([0, 0, 10]) if task.now < 3000 else 0):
            commits.append((task.now + chance.randrange(300), chance.randrange(150), EPOCH + task.now))
        for visible_at, key, value in commits:
            if visible_at <= task.now:
                task.source[key] = max(value, task.source.get(key, 0))
        task.run()
        assert task.copy == task.source


@pytest.mark.parametrize("rows", [100, 3000])
def test_rows_are_read_again_only_from_a_late_one_on(rows):
    task = Upsert()
    task.source = {key: EPOCH + key // 20 for key in range(rows)}
    task.run()
    assert task.run() == 0

    task.source[-1] = task.cursor - 1
    assert 0 < task.run() <= 21 + rows // overlap.CHECKSUMS + 20
    assert task.copy == task.source


def test_a_settled_overlap_costs_no_statement():
    task = Upsert()
    task.source = {1: 1, 2: 2}
    for task.now in (0, 299, 300):
        task.run()
    assert task.windows == 3
    task.run()
    assert task.windows == 3


def test_a_hidden_key_leaves_no_digest():
    task = Upsert(hides_key=True)
    task.source = {"ada@example.org": 1, "bob@example.org": 2}
    task.run()
    assert task.state == {"overlap of t": {"low": 0, "high": 2, "settles_at": 300}}


def test_a_cursor_that_a_user_has_raised_skips_its_rows():
    task = Upsert()
    task.source = {1: 1, 2: 2}
    task.run()
    task.source |= {3: 3, 9: 9}
    task.cursor = 8
    task.run()
    assert task.copy.keys() == {1, 2, 9}
