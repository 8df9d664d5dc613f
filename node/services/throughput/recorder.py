"""Keeps this node's counts in rings, and adds up the rings of all nodes."""

import asyncio
import contextlib
import time
from typing import Any

import msgspec

from node.core.task_view import instant
from node.service import Host
from node.services.throughput.ring import Ring
from state.storage.durable import replace_file

FILE, VERSION = "history", 1
STEP = 5
SPANS = {"hour": (STEP, 720), "day": (60, 1440), "month": (3600, 720)}
"""Name -> seconds of a step, and the number of steps."""
SERIES = ("records", "bytes", "dead_letters", "runs", "failed_runs")
SAVE_EVERY = 300.0


class History(msgspec.Struct, kw_only=True):
    """Rates per second, one for every `step` seconds from `start` on.

    `regions`: region -> series -> values. The series are records, bytes, dead_letters, runs and failed_runs.
    `missing`: names of the nodes that did not answer.
    """

    start: str
    step: int
    regions: dict[str, dict[str, list[float]]]
    missing: list[str]


class Recorder:
    def __init__(self, host: Host) -> None:
        self._host, self._path = host, host.data / FILE
        self._rings = {span: Ring(*shape) for span, shape in SPANS.items()}
        self._counted = [0] * len(SERIES)
        self._unsaved = False
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):  # the charts start empty
            version, rings = msgspec.json.decode(self._path.read_bytes(), type=tuple[int, dict[str, Ring]])
            self._rings |= rings if version == VERSION else {}

    async def run(self) -> None:
        saved = time.monotonic()
        try:
            while True:
                await asyncio.sleep(STEP - time.time() % STEP)
                self.record(time.time() - STEP / 2)
                if time.monotonic() - saved >= SAVE_EVERY:
                    saved = time.monotonic()
                    await asyncio.to_thread(self.save)
        finally:
            self.record(time.time())
            self.save()

    def record(self, at: float) -> None:
        """Attribute everything counted since the last call to the time `at`."""
        counters = self._host.core.steward.results.counters
        written, dead = (counters.records[kind].total() for kind in ("written", "dead"))
        failed = sum(number for (_, state), number in counters.runs.items() if state == "failed")
        counted = [written, counters.read_bytes.total(), dead, counters.runs.total(), failed]
        if counted != self._counted:
            for ring in self._rings.values():
                ring.add(at, [now - before for now, before in zip(counted, self._counted, strict=True)])
            self._counted, self._unsaved = counted, True

    def save(self) -> None:
        if self._unsaved:
            with contextlib.suppress(OSError):  # the node's health check reports disk problems
                replace_file(self._path, msgspec.json.encode((VERSION, self._rings)))
                self._unsaved = False

    async def part(self, arguments: dict[str, Any]) -> Any:
        """For another node: pairs of a step and its sums."""
        return list(self._rings[arguments["span"]].sums.items())

    async def history(self, span: str, now: float) -> History:
        """The history ends at the last count that all nodes have made, so its last step may be shorter."""
        ownership, (step, length) = self._host.core.ownership, SPANS[span]
        metas = {node: ownership.members[node].meta for node in ownership.live()}
        parts = await self._host.rpc.call_all(metas, "history-ring", {"span": span})
        end = int(now - 1) // STEP * STEP
        first = (end - 1) // step - length + 1
        regions = {meta.region: {name: [0.0] * length for name in SERIES} for meta in metas.values()}
        for node, part in parts.items():
            for number, sums in (pair for pair in part or () if 0 <= pair[0] - first < length):
                for values, amount in zip(regions[metas[node].region].values(), sums, strict=False):
                    values[number - first] += round(amount / min(step, end - number * step), 6)
        missing = [metas[node].name for node, part in parts.items() if part is None]
        return History(start=instant(first * step * 1000), step=step, regions=regions, missing=missing)
