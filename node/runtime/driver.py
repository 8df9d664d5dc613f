"""Runs the core: hands it time, messages and reports, and carries out the effects that it returns."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

from structlog import get_logger

from gossip.identity import NodeId
from gossip.member import Member
from node.clock import boottime, wall_ms
from node.core.machine import Core
from node.core.protocol import messages
from node.core.protocol.effects import Effect, Keep, Notice, Rate, Run, Stop
from node.core.protocol.jobs import BundleReport, Job, JobKey, Report
from node.core.protocol.messages import BadMessage, Message, UnknownKind
from node.runtime.calls import Rpc
from node.runtime.compaction import Compactor, Pace
from node.runtime.handoff import SlotTransfer
from node.runtime.promises import LeaseFile
from node.runtime.storage import Storage
from node.transport.base import TooLarge
from state.envelope import Writer, chunk_by_size
from state.replay import Behind
from state.replication.messages import Append, Resend, Send, SendBase, Settled
from state.snapshot import BadBase
from state.storage.archive import REMEDY, Rotten
from state.storage.cipher import Undecryptable
from state.storage.log import Damaged, Location, Unreadable

log = get_logger(__name__)

TICK = 0.05
"""Seconds between two ticks of the core. A shorter tick costs an idle node more; a longer tick delays time-outs and
retries.
"""
MANY_WRITES = 8
"""With more writes than this waiting for disks, the writes of one loop turn share an append and its messages."""
RESEND_BYTES = 4 << 20
RESEND_MESSAGE = 1 << 20


class Jobs(Protocol):
    """Runs jobs (`node.execution.runner`), and reports to `CoreDriver.reported`."""

    def submit_many(self, jobs: Iterable[Job]) -> None: ...
    def stop_job(self, key: JobKey, *, drain: bool) -> None: ...
    def pace_job(self, key: JobKey, rate: float) -> None: ...


class CoreDriver:
    """`send(to, payload)`: queue bytes for a node; False if that was not possible."""

    def __init__(
        self,
        core: Core,
        storage: Storage,
        pace: Pace,
        *,
        send: Callable[[NodeId, bytes], bool],
        on_notice: Callable[[Notice], None],
    ) -> None:
        self.core, self.storage = core, storage
        self._send, self._on_notice = send, on_notice
        self.compactor = Compactor(core, storage, pace, flush_soon=self.flush_soon)
        self._transfer = SlotTransfer(self.compactor, send=self.send, flush_soon=self.flush_soon)
        self.rpc = Rpc(core.me, self.send)
        self._promises: LeaseFile
        self._jobs: Jobs
        self._loop: asyncio.AbstractEventLoop
        self._waiters: dict[int, asyncio.Future[int]] = {}
        self._reports: list[Report | BundleReport] = []
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        self.heard = float("-inf")
        """When another node last sent a message."""

    # ---- lifecycle

    def load(self, data: Path) -> None:
        """Give the core what this node had on its disk.

        Raises Damaged, Unreadable (of the log, of the archive), CannotStart, OSError.
        """
        try:
            self.compactor.load()
            self.storage.load(self.core.load, self._stalled)
            self._promises = LeaseFile(data / "leases.log", self.core.leases.load)
            self.compactor.begin()
        except Undecryptable as error:
            remedy = "put the file data.keys of this node back, or use a new data directory"
            raise Unreadable(f"the state in {data} cannot be read: {error}; {remedy}") from None
        except (BadBase, Rotten) as error:
            raise Unreadable(f"{data / 'archive.sqlite'} is damaged ({error}); {REMEDY}") from None
        for behind in self.behind():
            log.error("envelopes wait for one that is missing here; a replica may have it", **behind._asdict())

    def start(self, jobs: Jobs) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs = jobs
        self.storage.start()
        self.core.start(boottime(), wall_ms())
        self.spawn(self.compactor.run())
        self.spawn(self._transfer.run())
        self._tick()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background until the driver closes."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.rpc.close()
        await asyncio.to_thread(self.storage.close)
        await asyncio.to_thread(self._promises.close)
        for future in self._waiters.values():
            if not future.done():
                future.set_result(0)

    def _stalled(self, error: OSError | None) -> None:
        if error is None:
            log.info("the log can be written again")
        else:
            log.error("the log cannot be written; this node accepts no tasks", error=str(error))
        self.core.replicator.stalled = error is not None

    # ---- events

    def _tick(self) -> None:
        started = boottime()
        self.core.tick(started, wall_ms())
        self.flush()
        now = boottime()
        self._timer = self._loop.call_later(max(0.0, started + TICK - now), self._tick)

    def flush_soon(self) -> None:
        """Carry out the effects at the end of this turn of the loop."""
        if not self._scheduled and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        if self._reports:
            reports, self._reports = self._reports, []
            self.core.reported(reports, boottime(), wall_ms())
        self.flush()

    def members(self, members: Mapping[NodeId, Member]) -> None:
        self.core.members(members, boottime(), wall_ms())
        self.flush_soon()

    def reported(self, report: Report | BundleReport) -> None:
        self._reports.append(report)
        self.flush_soon()

    def received(self, sender: NodeId, payload: bytes) -> None:
        self.heard = boottime()
        try:
            message = messages.decode(payload)
        except UnknownKind as error:
            log.debug("a message of a later version was skipped", sender=sender, reason=str(error))
            return
        except BadMessage as error:
            log.warning("a message was dropped", sender=sender, error=str(error))
            return
        match message:
            case messages.Call() | messages.Answer():
                self.rpc.received(sender, message)
            case messages.Archived() | messages.BasePiece():
                self._transfer.received(sender, message)
            case _:
                self.core.receive(sender, message, boottime(), wall_ms())
                self.flush_soon()

    def write(self, slot: int, facts: Iterable[Any], *, disks: int = 2) -> "asyncio.Future[int]":
        """Write a user's facts. The future's result is the number of disks that hold them; 0: none in time.

        `disks`: how many to wait for, 1 or 2.
        """
        future: asyncio.Future[int] = self._loop.create_future()
        if self._closed:  # a shard that drains late still brings dead letters
            future.set_result(0)
            return future
        write_id = self.core.write(slot, list(facts), boottime(), wall_ms(), disks=disks)
        self._waiters[write_id] = future
        if len(self._waiters) > MANY_WRITES:
            self.flush_soon()
        else:
            self.flush()  # at once, for the same reason as in `_appended`
        return future

    def start_job(self, job: Job) -> None:
        """Run a job without a lease. The core ignores its reports."""
        self._jobs.submit_many([job])

    # ---- effects

    def flush(self) -> None:
        for effect in self.core.flush():
            self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(to, message):
                self.send(to, message)
            case Append(batch, items):
                self._append(batch, items)
            case Run(jobs):
                self._jobs.submit_many(jobs)
            case Stop(key, drain):
                self._jobs.stop_job(key, drain=drain)
            case Rate(key, rate):
                self._jobs.pace_job(key, rate)
            case Settled(write_id, level):
                future = self._waiters.pop(write_id, None)
                if future is not None and not future.done():
                    future.set_result(level)
            case Resend(to, ranges):
                self.spawn(self._resend(to, ranges))
            case SendBase(to, slot):
                self._transfer.offer(to, slot)
            case Keep(batch, items):
                self._promise(batch, items)
            case Notice():
                self._on_notice(effect)

    def send(self, to: NodeId, message: Message, encoded: bytes | None = None) -> bool:
        """`encoded`: the message, if it was encoded already."""
        try:
            return self._send(to, encoded or messages.encode(message, packed=self._deflates(to)))
        except TooLarge as error:
            if encoded is None:  # the plan of a very large run fits when it is compressed
                return self.send(to, message, messages.encode(message, packed=True))
            log.error("a message is too large to send", to=to, kind=type(message).__name__, error=str(error))
            return False

    def _deflates(self, to: NodeId) -> bool:
        """Messages to other regions are compressed."""
        return to in self.core.replicator.sync_schedule.far

    def _append(self, batch: int, items: list[tuple[int, str, int, bytes]]) -> None:
        names = [item[:3] for item in items]
        self.storage.append([item[3] for item in items], lambda places: self._appended(batch, names, places))

    def _appended(self, batch: int, names: list[tuple[int, str, int]], places: list[Location]) -> None:
        released = self.storage.appended(names, places)
        self.core.appended(batch, boottime(), wall_ms())
        if released:
            self.core.receive(self.core.me, messages.Envelopes(released), boottime(), wall_ms())
        self.flush()  # at once: an answer waits for this, and a turn of a busy loop takes milliseconds

    def _promise(self, batch: int, items: list[bytes]) -> None:
        whole = self._promises.grown
        self._promises.submit(
            self.core.leases.snapshot() if whole else items,
            lambda: self.storage.post(self._kept, batch),
            whole=whole,
        )

    def _kept(self, batch: int) -> None:
        self.core.kept(batch, boottime(), wall_ms())
        self.flush()

    async def _resend(self, to: NodeId, ranges: list[tuple[int, str, int, int]]) -> None:
        """Send the envelopes that the other node lacks, from the log, up to a limit. `more` makes it ask again."""
        places: list[Location] = []
        for slot, author, first, last in ranges:
            places.extend(self.storage.places.between(slot, author, first, last))
        far = self._deflates(to)
        for message in await asyncio.to_thread(self._read, places):
            packed = await asyncio.to_thread(messages.encode, message, packed=True) if far else None
            self.send(to, message, packed)

    def _read(self, places: list[Location]) -> list[messages.Envelopes]:
        """The envelopes at these places, in messages of at most RESEND_MESSAGE, about RESEND_BYTES in all."""
        found = list(self._undamaged(places))
        cut = sum(map(len, found)) >= RESEND_BYTES
        portions = list(chunk_by_size(found, len, RESEND_MESSAGE))
        return [messages.Envelopes(one, more=cut and one is portions[-1]) for one in portions]

    def _undamaged(self, places: list[Location]) -> Iterator[bytes]:
        """The envelopes that can be read, until their total reaches RESEND_BYTES."""
        total = 0
        for place in places:
            try:
                data = self.storage.log.read(place)
            except FileNotFoundError:
                continue  # compacted meanwhile: the file was removed
            except (Damaged, OSError) as error:
                log.error("an envelope cannot be read from the log", error=str(error))
                for told in self.storage.on_damage:
                    self.storage.post(told, place.file)
                continue  # later envelopes of this author wait for it there; other authors' do not
            yield data
            total += len(data)
            if total >= RESEND_BYTES:
                return

    def behind(self) -> list[Behind]:
        """Envelopes that are durable here but not applied, because an earlier envelope is missing."""
        ledgers = self.core.replicator.ledgers
        return self.storage.behind(
            lambda slot, author: ledgers[slot].heads.get(Writer(author), 0) if slot in ledgers else 0
        )
