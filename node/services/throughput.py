"""/v1/history: the throughput of the last 30 days, so that no chart begins empty.

Each node keeps its own counts in rings. A dead node's counts are missing until the node is back.
"""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from itertools import zip_longest
from typing import Annotated, Literal

import msgspec

from collect_node.schema.cluster import History
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, handles
from node.core.task_view import format_timestamp
from node.service import Service, ServiceHost
from state.storage.durable import replace_file

FILE = "history"
VERSION = 1
STEP = 5
SPANS = {"hour": (STEP, 720), "day": (60, 1440), "month": (3600, 720)}
"""Name -> seconds of a step, and the number of steps."""
SERIES = ("records", "bytes", "dead_letters", "runs", "failed_runs")
"""The series of a region. Each step has one more sum after these: the rows that this node has written itself.

A stored step may lack that sum.
"""
SAVE_INTERVAL = 300.0

Span = Annotated[Literal["hour", "day", "month"], Param(error="must be hour, day or month")]


class RingBuffer(msgspec.Struct):
    """Sums per time step; the oldest steps are dropped.

    `step`: seconds. `length`: steps that are kept. `sums`: steps since 1970 -> a sum for each series.
    """

    step: int
    length: int
    sums: dict[int, list[int]] = {}

    def add(self, now: float, amounts: Sequence[int]) -> None:
        number = int(now // self.step)
        if number not in self.sums:
            self.sums = {known: sums for known, sums in self.sums.items() if known >= number - self.length}
        self.sums[number] = list(map(sum, zip_longest(self.sums.get(number, ()), amounts, fillvalue=0)))


class ReadRing(Call[list[tuple[int, list[int]]]], name="history-ring"):
    """Any node -> all nodes: list each step of one ring with its sums."""

    span: str


class ReadWrittenRows(Call[dict[int, int]], name="history-written"):
    """Any node -> all nodes: report the rows that you have written yourself in each step of one ring."""

    span: str


class ThroughputService(Service):
    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._path = host.data / FILE
        self._rings = {span: RingBuffer(*shape) for span, shape in SPANS.items()}
        self._counted = [0] * (len(SERIES) + 1)
        self._unsaved = False
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):  # the charts start empty
            version, rings = msgspec.json.decode(self._path.read_bytes(), type=tuple[int, dict[str, RingBuffer]])
            if version == VERSION:
                self._rings |= rings

    async def run(self) -> None:
        saved = time.monotonic()
        try:
            while True:
                await asyncio.sleep(STEP - time.time() % STEP)
                self.record_counts(time.time() - STEP / 2)
                if time.monotonic() - saved >= SAVE_INTERVAL:
                    saved = time.monotonic()
                    await asyncio.to_thread(self.save_rings)
        finally:
            self.record_counts(time.time())
            self.save_rings()

    def record_counts(self, counted_at: float) -> None:
        """Attribute everything counted since the last call to the time `counted_at`."""
        counters = self.host.run_counters
        written, dead = (counters.records[kind].total() for kind in ("written", "dead"))
        failed = sum(number for (_, state), number in counters.runs.items() if state == "failed")
        counted = [written, counters.read_bytes.total(), dead, counters.runs.total(), failed]
        counted.append(self.host.core.executor.written)
        if counted != self._counted:
            # The totals fall when `RunCounters` drops some of its counts.
            increases = [max(0, now - before) for now, before in zip(counted, self._counted, strict=True)]
            for ring in self._rings.values():
                ring.add(counted_at, increases)
            self._counted = counted
            self._unsaved = True

    def save_rings(self) -> None:
        if self._unsaved:
            with contextlib.suppress(OSError):  # the node's health check reports disk problems
                replace_file(self._path, msgspec.json.encode((VERSION, self._rings)))
                self._unsaved = False

    @handles
    async def _read_ring(self, call: ReadRing) -> list[tuple[int, list[int]]]:
        return list(self._rings[call.span].sums.items())

    @handles
    async def _read_written_rows(self, call: ReadWrittenRows) -> dict[int, int]:
        steps = self._rings[call.span].sums
        return {number: sums[len(SERIES)] for number, sums in steps.items() if len(sums) > len(SERIES)}

    @get("/v1/history", role="viewer")
    async def read_history(self, span: Span = "hour", *, by_node: bool = False) -> History:
        """Get rows, bytes and runs per second, by region.

        An hour has steps of five seconds, a day of a minute, and a month of an hour.

        Args:
            span: How far back the history goes; by default an hour.
            by_node: Also get the rows per second that each node has written itself.

        """
        return await self.build_history(span, time.time(), by_node=by_node)

    async def build_history(self, span: str, now: float, *, by_node: bool = False) -> History:
        """Add up the rings of all nodes. The last step may be shorter: it ends at the last count that all have made."""
        ownership = self.host.core.ownership
        (step, length) = SPANS[span]
        metas = {node: ownership.members[node].meta for node in ownership.get_live_nodes()}
        parts = await self.host.rpc.call_all(metas, ReadRing(span))
        answered = [node for node, part in parts.items() if part is not None]
        written = await self.host.rpc.call_all(answered, ReadWrittenRows(span)) if by_node else {}

        # Nodes count at each multiple of STEP. They get one second for the latest count.
        end = int(now - 1) // STEP * STEP
        first = (end - 1) // step - length + 1

        def compute_rate(number: int, amount: int) -> float:
            return round(amount / min(step, end - number * step), 6)

        regions = {meta.region: {name: [0.0] * length for name in SERIES} for meta in metas.values()}
        for node, part in parts.items():
            for number, sums in part or ():
                if not 0 <= number - first < length:
                    continue
                for values, amount in zip(regions[metas[node].region].values(), sums, strict=False):
                    values[number - first] += compute_rate(number, amount)

        nodes: dict[str, list[float]] = {}
        for node, rows in written.items():
            if rows is not None:  # the node has answered
                nodes[node] = [compute_rate(number, rows.get(number, 0)) for number in range(first, first + length)]

        return History(
            start=format_timestamp(first * step * 1000),
            step=step,
            regions=regions,
            missing=[metas[node].name for node, part in parts.items() if part is None],
            nodes=nodes,
        )
