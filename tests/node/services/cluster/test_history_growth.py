"""The warning about the history of tasks comes before the disk is full, and only if it would be."""

import os
import re
from collections import deque
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.services.cluster import history_growth, service
from node.services.cluster.history_growth import DAY, HOUR, HistoryGrowth
from node.spec.units import parse_duration
from state.storage.archive import Archive, ArchiveRow
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until

STEP = 600
"""Seconds. The usual load is one byte a second, so sizes are given as durations."""


class Disk:
    def __init__(self, capacity: float, retention: float) -> None:
        self.capacity = int(capacity)
        self.now = 0
        self.used = 0
        self.rows = deque[tuple[int, int]]()
        self.restart(retention)

    def restart(self, retention: float) -> None:
        self.retention = retention
        self.growth = HistoryGrowth(retention)

    def add_rows(self, size: int, *, expires: bool = True) -> None:
        self.now += STEP
        self.used += size
        assert self.used < self.capacity
        if expires:
            self.rows.append((self.now, size))
        self.growth.record_size(self.now - 5, self.used, room=self.capacity - self.used)
        while self.rows and self.rows[0][0] <= self.now - self.retention:
            self.used -= self.rows.popleft()[1]
        self.growth.record_size(self.now, self.used, room=self.capacity - self.used)

    def find_warning(self, days: int, load: Callable[[int], int] = lambda _: 1, *, expires: bool = True) -> str:
        for _ in range(int(days * DAY / STEP)):
            self.add_rows(load(self.now) * STEP, expires=expires)
            if warnings := self.growth.list_warnings():
                return warnings[0]
        return ""


def load_nightly(now: int) -> int:
    return 24 if now % DAY < HOUR else 0


@pytest.mark.parametrize("load", [lambda _: 1, load_nightly])
def test_the_warning_comes_days_ahead_and_its_remedy_works(load: Callable[[int], int]) -> None:
    disk = Disk(12 * DAY, retention=30 * DAY)
    [retention] = re.findall(r'state.retention = "(\w+)"', disk.find_warning(30, load))
    assert 6 * DAY < disk.capacity - disk.used <= 7 * DAY
    disk.restart(parse_duration(retention))
    assert disk.find_warning(15, load) == ""


def test_a_history_that_levels_off_is_silent_until_the_load_rises() -> None:
    disk = Disk(7 * DAY, retention=5 * DAY)
    assert disk.find_warning(10) == ""
    assert "state.retention" in disk.find_warning(1, lambda _: 30)
    for _ in range(2):
        disk.add_rows(0)
    assert disk.growth.list_warnings() == []


@pytest.mark.parametrize("retention", [HOUR, 8 * DAY])
def test_rows_that_never_expire_are_noticed(retention: float) -> None:
    assert "delete named tasks" in Disk(10 * DAY, retention).find_warning(11, expires=False)


def test_a_single_burst_is_silent() -> None:
    disk = Disk(100 * DAY, retention=30 * DAY)
    assert disk.find_warning(5, lambda now: 8000 if now == 2 * DAY else 1) == ""


def test_expired_rows_count_as_room(tmp_path: Path) -> None:
    with closing(Archive(tmp_path / "archive.sqlite")) as archive:
        row = ArchiveRow("a", 1, False, "default", None, {}, os.urandom(1 << 20))
        archive.stage_row(0, row)
        archive.commit()
        used, reusable = archive.measure_space()
        assert reusable < 1_000_000 < used
        archive.stage_deletion(0, row)
        archive.commit()
        used, reusable = archive.measure_space()
        assert used < 1_000_000 < reusable


@pytest.mark.slow
@pytest.mark.core
async def test_a_node_raises_and_resolves_the_alert(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = iter(range(0, 1 << 60, 1 << 30))
    monkeypatch.setattr(service, "HISTORY_STEP", 0.01)
    monkeypatch.setattr(history_growth, "SAMPLE_INTERVAL", 0.001)
    monkeypatch.setattr(history_growth, "HORIZONS", {0.01: 365 * DAY})
    monkeypatch.setattr(Archive, "measure_space", lambda _: (next(sizes, 0), 0))
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient(node.url) as client:
            await client.change_settings({"alerts.wait": 0, "alerts.resolve_after": 0})

            async def has_alert(state: str) -> bool:
                alerts = await client.list_alerts()
                return any(alert.state == state and "state.retention" in str(alert) for alert in alerts)

            await wait_until(lambda: has_alert("firing"), "the alert")
            sizes = iter(())
            await wait_until(lambda: has_alert("resolved"), "its end")
