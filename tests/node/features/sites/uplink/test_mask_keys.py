"""The buffer of a site never takes the hashes of two keys for one table. Real jobs write into it, without a link."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from collect_node._plugin.traits import SinkTraits
from collect_node.schema.sites import AssignedSink, Assignment
from node.base.calls import Call, find_handlers
from node.core.protocol.jobs import TaskPast
from node.core.protocol.wire import WireReport
from node.execution.host.plugin_calls import StoreDeadLetters
from node.execution.host.plugin_host import Cadence
from node.features.sites.protocol.traits import build_buffer_table
from node.features.sites.uplink.forwarder import Forwarder
from plugins.changes.stops import MASK_KEY_CODE
from state.facts import BoundNames
from state.storage.cipher import Cipher
from tests.node.execution.pipeline.mask_keys import HASH, run_with_key
from tests.node.execution.pipeline.real_jobs import RealTask, use_fields
from tests.scenarios.mesh import wait_until

SINK = AssignedSink(traits=SinkTraits(modes=("append", "replace")))
ASSIGNMENT = Assignment(task="main", name="people", created_ms=1, spec={}, sink=SINK)
ROWS = [{"id": 1, "email": "a"}, {"id": "x", "email": "x"}, {"id": 2, "email": "b"}]


class OfflineSite:
    """It is the link and the agent of its forwarder. `names`: what its ledger has heard from the jobs."""

    forwarder: Forwarder
    is_halted = False

    def __init__(self, folder: Path, mode: str = "full") -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.mode = mode
        self.names = BoundNames()
        self.task = RealTask(
            folder,
            cadence=Cadence(commit_bytes=1),
            ask=self._answer_call,
            mode=mode,
            source={"plugin": "jsonl", "path": "people.jsonl", "min_age": 0},
            transform=[use_fields(types={"id": "integer"}, **HASH)],
            sink=[build_buffer_table(ASSIGNMENT)],
            limits={"batch_records": 1},
        )

    async def post_bytes(self, *_: object) -> bytes:
        raise ConnectionError

    async def refresh_stream(self, *_: str) -> None:
        """The tests choose the generation of each job."""

    async def renew_instance(self) -> None:
        raise AssertionError

    async def _answer_call(self, call: Call[Any]) -> Any:
        if isinstance(call, StoreDeadLetters):
            return None
        return await find_handlers(self.forwarder)[call.wire_name].answer(call)

    @contextlib.asynccontextmanager
    async def open_buffer(self, name: str = "data") -> AsyncIterator[None]:
        async def is_open() -> bool:
            return self.count_records() is not None

        (self.folder / name).mkdir()
        host: Any = SimpleNamespace(data=self.folder / name, secrets=SimpleNamespace(cipher=Cipher()))
        self.forwarder = Forwarder(host, self, self)
        self.forwarder.set_assignments({"main": (ASSIGNMENT, self.task.build_plugins("plan").info.job.key.task)})
        running = asyncio.create_task(self.forwarder.run(1 << 20))
        try:
            await wait_until(is_open, "the buffer is open", every=0.01)
            yield
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    def count_records(self) -> int | None:
        return self.forwarder.count_undelivered("main")

    async def run_job(self, key: str, kind: str, *, is_heard: bool = True, **fields: Any) -> WireReport:
        report = await run_with_key(self.task, key, kind, names=self.names or None, mode=self.mode, **fields)
        if is_heard:
            self.names = self.names.add(report.counts.names)
        return report

    async def collect(self, key: str, run: str, rows: list[Any] = ROWS, **fields: Any) -> WireReport:
        """Run a solo job. It commits each record, and publishes at its end."""
        (self.folder / "people.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        planner = RealTask(
            self.folder, source={"plugin": "jsonl", "path": "people.jsonl"}, sink=[{"plugin": "discard"}]
        )
        [plan] = (await planner.run_job("plan")).plans
        return await self.run_job(key, "solo", run=run, plan=plan, replaces=self.mode == "full", **fields)


@pytest.mark.costly
async def test_a_run_continues_after_a_crash_only_with_its_key(tmp_path: Path) -> None:
    site = OfflineSite(tmp_path)
    async with site.open_buffer():
        assert (await site.collect("first", "1")).error == ""
        assert (await site.collect("second", "2", dead_budget=0, is_heard=False)).code == "dead-letters"
        assert site.count_records() == 3
        assert (await site.collect("first", "2", attempt=2)).code == MASK_KEY_CODE
        assert site.count_records() == 3
        report = await site.collect("second", "2", attempt=3)
        assert report.error == ""
        assert not report.counts.warnings
        assert site.count_records() == 4


async def test_a_replay_from_a_run_that_was_not_published_needs_the_key_of_the_sink(tmp_path: Path) -> None:
    async def replay(key: str, run: str, *, passed: int = 0) -> WireReport:
        return await site.run_job(key, "shard", run=run, letters=(ROWS[0],), letter_runs=("2",), passed=(passed,))

    site = OfflineSite(tmp_path)
    async with site.open_buffer():
        assert (await site.collect("first", "1")).error == ""
        assert (await site.collect("second", "2", ROWS[1:], dead_budget=0)).code == "dead-letters"
        assert (await replay("second", "3")).code == MASK_KEY_CODE
        assert "masked with an earlier value" in (await replay("first", "4", passed=1)).error
        assert site.count_records() == 2
        assert (await replay("first", "5")).error == ""
        assert site.count_records() == 3


async def test_sites_report_the_same_hash_only_for_the_same_published_key(tmp_path: Path) -> None:
    async def read_keys(site: OfflineSite) -> dict[str, str]:
        return (await site.forwarder.read_backlogs())["main"].mask_keys

    berlin, rome = OfflineSite(tmp_path / "berlin"), OfflineSite(tmp_path / "rome")
    async with berlin.open_buffer(), rome.open_buffer():
        await berlin.collect("first", "1")
        await rome.collect("second", "1")
        await rome.collect("first", "2", dead_budget=0)
        assert (await read_keys(rome))["MASK"] not in ((await read_keys(berlin))["MASK"], "second")
        await rome.collect("first", "3")
        assert await read_keys(rome) == await read_keys(berlin)


async def test_the_reload_after_a_lost_buffer_needs_the_earlier_key(tmp_path: Path) -> None:
    site = OfflineSite(tmp_path, "incremental")
    async with site.open_buffer():
        assert (await site.collect("first", "1")).error == ""
    async with site.open_buffer("empty"):
        past = TaskPast(created_ms=(1,), request="", last_run="1")
        assert (await site.collect("second", "2", past=past)).code == "buffer"
        assert (await site.collect("second", "3", generation=1)).code == MASK_KEY_CODE
        assert site.count_records() == 0
        assert (await site.collect("first", "4", generation=1)).error == ""
        assert (await site.collect("second", "5", generation=2)).error == ""  # a full refresh
