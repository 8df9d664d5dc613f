"""Changes wait while their table has replaced too many files, and none is lost."""

import random
import shutil
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node._plugin.context import WriteReport
from collect_node._plugin.copies import CopyContext
from collect_node.plugin import Permanent, RunSummary
from collect_node.plugin.testing import TASK_ID
from plugins.lakes import pacing
from plugins.lakes import sink as lake_sink
from plugins.lakes.sink import LakeSink
from tests.plugins.lakes.formats import FORMATS, Lake
from tests.plugins.lakes.mirrors import Mirror
from tests.support.plugin_contexts import change_context

pytestmark = pytest.mark.costly

GB_PER_DAY = 0.001
BYTES_PER_SECOND = GB_PER_DAY * 1e9 / 86400


class TimedLake(Lake):
    """Its sinks have a clock that only the test moves, and it collects what they tell the user."""

    def __init__(self, name: str, root: Path) -> None:
        super().__init__(FORMATS[name], root)
        self.now = time.time()
        self.reports: list[WriteReport] = []
        self.warnings: list[str] = []

    async def create_sink(self, name: str = "t", **options: Any) -> LakeSink[Any]:
        sink = await super().create_sink(name, **{"rewrite_gb_per_day": GB_PER_DAY, **options})
        services: dict[str, Any] = {"report_writes": self.reports.append, "warn": self.warnings.append}
        await sink.initialize(change_context(sink.context, clock=lambda: self.now, **services))
        return sink

    def measure_files(self) -> int:
        return sum(file.stat().st_size for file in self.root.glob("keyed/*.parquet"))


@pytest.fixture(params=FORMATS)
def lake(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TimedLake:
    monkeypatch.setattr(pacing, "BURST_BYTES", 0)
    monkeypatch.setattr(lake_sink, "GATHER_SECONDS", 0)
    return TimedLake(request.param, tmp_path)


async def update_rows(mirror: Mirror, rows: dict[int, str], table: str = "keyed") -> None:
    await mirror.write(table, *({"id": number, "v": value, "_change": "update"} for number, value in rows.items()))
    await mirror.commit()


async def start_waiting(lake: TimedLake) -> Mirror:
    """Return a mirror whose row 0 is "second" in the table, and "third" in a change that waits."""
    await (mirror := Mirror(lake, "delete")).open()
    await update_rows(mirror, dict.fromkeys(range(3), "first"))
    for value in ("second", "third"):
        await update_rows(mirror, {0: value})
    assert mirror.read_live("keyed")[0] == (0, "second")
    return mirror


async def test_scattered_updates_stay_within_the_limit(lake: TimedLake) -> None:
    chance = random.Random(1)
    await (mirror := Mirror(lake, "delete", compact_files=0)).open()
    await update_rows(mirror, rows := {number: chance.randbytes(8).hex() for number in range(1000)})
    size = lake.measure_files()
    for _ in range(30):
        lake.now += size / BYTES_PER_SECOND / 10
        await update_rows(mirror, changed := {chance.randrange(1000): "changed"})
        rows |= changed
    await mirror.sink.shutdown()
    assert mirror.read_live("keyed") == sorted(rows.items())
    assert 3 * size < lake.measure_files() < 10 * size  # without pacing, 31 times
    assert (lake.reports[-1][1:], lake.warnings) == ((lake.measure_files(), "", 0), [])
    lake.now += 86400
    await mirror.open()
    await mirror.commit()
    assert lake.reports[-1].day_bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("event", ["time", "restart", "shutdown", "publish", "count", "load", "truncate"])
async def test_an_event_ends_the_wait(lake: TimedLake, event: str) -> None:
    mirror = await start_waiting(lake)
    assert "the changes of table keyed wait until" in lake.reports[-1].wait
    assert lake.reports[-1].waits_since == lake.now
    other = await Mirror(lake, "delete").create_sink()
    copy = CopyContext(task=TASK_ID, stream="keyed", mode="upsert", changes=True)
    assert await other.count_copy(replace(copy, count_limit=2)) >= 2
    await update_rows(mirror, {1: "plain"}, "plain")
    assert (mirror.read_live("keyed")[0], mirror.read_live("plain")) == ((0, "second"), [(1, "plain")])
    match event:
        case "time":
            lake.now += pacing.MAX_WAIT_SECONDS
            await mirror.commit()
        case "restart":
            await mirror.open()
        case "shutdown":
            await mirror.sink.shutdown()
        case "publish":
            await other.publish(RunSummary(task=TASK_ID, run="run", shards=["0"]))
        case "count":
            assert await other.count_copy(copy) == 3
        case "load":
            await mirror.write("keyed", action="begin", load="load")
            await mirror.commit()
        case "truncate":
            await mirror.write("keyed", action="truncate")
            await update_rows(mirror, {0: "third"})
    assert mirror.read_live("keyed")[0] == (0, "third")
    await update_rows(mirror, {0: "fourth"})
    await mirror.sink.shutdown()
    assert (mirror.read_live("keyed")[0], lake.reports[-1].wait) == ((0, "fourth"), "")


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
async def test_waiting_changes_keep_their_order(lake: TimedLake, on_delete: str) -> None:
    chance = random.Random(on_delete)
    await (mirror := Mirror(lake, on_delete)).open()
    await update_rows(mirror, rows := dict.fromkeys(range(6), "first"))
    for step in range(25):
        if (number := chance.randrange(6)) in rows and chance.random() < 0.5:
            del rows[number]
            await mirror.write("keyed", {"id": number, "_change": "delete"})
            await mirror.commit()
        else:
            rows[number] = str(step)
            await update_rows(mirror, {number: str(step)})
        if step % 8 == 0:  # a count never includes rows whose deletes wait
            copy = CopyContext(task=TASK_ID, stream="keyed", mode="upsert", changes=True, count_limit=1)
            assert bool(rows) <= await mirror.sink.count_copy(copy) <= len(rows)
    assert sum(bool(report.wait) for report in lake.reports) > 15
    await mirror.open()
    assert mirror.read_live("keyed") == sorted(rows.items())


async def test_a_table_that_is_removed_while_it_waits_holds_back_no_other(lake: TimedLake) -> None:
    mirror = await start_waiting(lake)
    shutil.rmtree(lake.root / "keyed")
    await mirror.open()
    await update_rows(mirror, {1: "plain"}, "plain")
    assert mirror.read_live("plain") == [(1, "plain")]
    assert "the table does not exist" in lake.warnings[0]
    with pytest.raises(Permanent, match="the table does not exist"):
        await mirror.sink.publish(RunSummary(task=TASK_ID, run="run", shards=["0"]))
    await mirror.write("keyed", action="begin", load="load")
    await mirror.write("keyed", {"id": 7, "v": "loaded"}, load="load")
    await mirror.commit()
    await mirror.write("keyed", action="swap", load="load")
    await mirror.commit()
    assert (mirror.read_live("keyed"), lake.reports[-1].waits_since) == ([(7, "loaded")], 0)


async def test_a_large_table_waits_for_an_hour_with_a_warning(lake: TimedLake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "MAX_WAIT_SECONDS", 10)
    mirror = await start_waiting(lake)
    assert "table keyed exceeds rewrite_gb_per_day" in lake.warnings[0]
    lake.now += 10
    await mirror.commit()
    assert mirror.read_live("keyed")[0] == (0, "third")
