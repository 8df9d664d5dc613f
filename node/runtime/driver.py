"""Runs the core: hands it time, messages and reports, and carries out the effects that it returns."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

from gossip.identity import NodeId
from gossip.member import Member
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.base.problems import MessageTooLarge
from node.core.machine import Core
from node.core.protocol import messages
from node.core.protocol.effects import Effect, FinishJob, Notice, RunJobs, SavePromises, SetRate, StopJob
from node.core.protocol.jobs import BundleReport, Job, JobKey, JobReport
from node.core.protocol.messages import BadMessage, ReplicaMessage, UnknownKind
from node.runtime.calls import Rpc
from node.runtime.compaction import CompactionPolicy, Compactor
from node.runtime.handoff import SlotTransfer
from node.runtime.promises import LeaseFile
from node.runtime.slot_sender import SlotSender
from node.runtime.storage import Storage
from node.runtime.task_index import TaskIndex
from plugins.shared.concurrency import cancel_and_wait
from state.envelope import Writer, chunk_by_size
from state.replay import LogGap
from state.replication.messages import Append, Resend, Send, SendSnapshot, WriteSettled
from state.snapshot import BadSnapshot
from state.storage.archive import REMEDY, CorruptData
from state.storage.cipher import Undecryptable
from state.storage.log import LogDamaged, LogLocation, UnreadableStorage

log = get_logger(__name__)

TICK_INTERVAL = 0.05
"""Seconds between two ticks of the core. Shorter costs an idle node more; longer delays timeouts and retries."""
WRITE_BATCHING_THRESHOLD = 8
"""With more writes than this waiting for disks, the writes of one loop turn share an append and its messages."""
MAX_RESEND_BYTES = 4 << 20
MAX_RESEND_MESSAGE_BYTES = 1 << 20


class JobRunner(Protocol):
    """Runs jobs (`node.execution.workers.runner`), and reports to `CoreDriver.handle_report`."""

    def submit_jobs(self, jobs: Iterable[Job]) -> None: ...
    def stop_job(self, key: JobKey, *, drain: bool) -> None: ...
    def finish_job(self, key: JobKey) -> None: ...
    def set_job_rate(self, key: JobKey, rate: float) -> None: ...


class CoreDriver:
    """Runs the core, and carries out its effects.

    `send(to, payload)`: queue bytes for a node; False if that was not possible.
    """

    def __init__(
        self,
        core: Core,
        storage: Storage,
        policy: CompactionPolicy,
        *,
        send: Callable[[NodeId, bytes], bool],
        on_notice: Callable[[Notice], None],
    ) -> None:
        self.core = core
        self.storage = storage
        self._send = send
        self._on_notice = on_notice
        self.compactor = Compactor(core, storage, policy, flush_soon=self.flush_soon)
        self.index = TaskIndex(self.compactor)
        self._transfer = SlotTransfer(self.compactor, flush_soon=self.flush_soon)
        self.rpc = Rpc(core.me, self.send)
        self.slot_sender = SlotSender(core, self._transfer, self.rpc, send=self.send)
        self._resending_to: set[NodeId] = set()
        """The nodes that have yet to apply a large resend."""
        self._promises: LeaseFile
        self._runner: JobRunner
        self._loop: asyncio.AbstractEventLoop
        self._waiters: dict[int, asyncio.Future[int]] = {}
        self._reports: list[JobReport | BundleReport] = []
        self._flush_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._tasks: set[asyncio.Task[object]] = set()
        self.last_heard_at = float("-inf")
        """When another node last sent a message."""

    # ---- lifecycle

    def load_state(self, data: Path) -> None:
        """Give the core what this node had on its disk.

        Raises LogDamaged, UnreadableStorage (of the log, of the archive), CannotStart, OSError.
        """
        try:
            self.compactor.load_snapshots()
            self.storage.replay_log(self.core.load_envelope, self._on_log_stall)
            self._promises = LeaseFile(data / "leases.log", self.core.leases.load_record)
            self.compactor.start()
        except Undecryptable as error:
            raise UnreadableStorage(
                f"the state in {data} cannot be read: {error}; "
                "put the file data.keys of this node back, or use a new data directory"
            ) from None
        except (BadSnapshot, CorruptData) as error:
            raise UnreadableStorage(f"{data / 'archive.sqlite'} is damaged ({error}); {REMEDY}") from None
        for gap in self.list_log_gaps():
            log.error("envelopes wait for one that is missing here; a replica may have it", **gap._asdict())

    def start(self, jobs: JobRunner) -> None:
        self._loop = asyncio.get_running_loop()
        self._runner = jobs
        self.storage.start()
        self.core.start(read_boottime(), read_wall_ms())
        self.spawn_task(self.compactor.run())
        self.spawn_task(self.slot_sender.run())
        self._tick()

    def spawn_task(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run `coroutine` in the background until the driver closes."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        await cancel_and_wait(*self._tasks)
        await self.rpc.close()
        await asyncio.to_thread(self.storage.close)
        await asyncio.to_thread(self._promises.close)
        for future in self._waiters.values():
            if not future.done():
                future.set_result(0)

    def _on_log_stall(self, error: OSError | None) -> None:
        if error is None:
            log.info("the log can be written again")
        else:
            log.error("the log cannot be written; this node accepts no tasks", error=str(error))
        self.core.replicator.stalled = error is not None

    # ---- events

    def _tick(self) -> None:
        started = read_boottime()
        self.core.tick(started, read_wall_ms())
        self.flush()
        # While woken tasks wait for their turn, only the events that are ready come before the next tick.
        interval = 0.0 if self.core.scheduler.woken else TICK_INTERVAL
        self._timer = self._loop.call_later(max(0.0, started + interval - read_boottime()), self._tick)

    def flush_soon(self) -> None:
        """Carry out the effects at the end of this turn of the loop."""
        if not self._flush_scheduled and not self._closed:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_pending_effects)

    def _flush_pending_effects(self) -> None:
        self._flush_scheduled = False
        if self._reports:
            reports = self._reports
            self._reports = []
            self.core.handle_runner_reports(reports, read_boottime(), read_wall_ms())
        self.flush()

    def update_members(self, members: Mapping[NodeId, Member]) -> None:
        self.core.update_members(members, read_boottime(), read_wall_ms())
        self.flush_soon()

    def handle_report(self, report: JobReport | BundleReport) -> None:
        self._reports.append(report)
        self.flush_soon()

    def handle_message(self, sender: NodeId, payload: bytes) -> None:
        self.last_heard_at = read_boottime()
        try:
            message = messages.decode_message(payload)
        except UnknownKind as error:
            log.debug("a message of a later version was skipped", sender=sender, reason=str(error))
            return
        except BadMessage as error:
            log.warning("a message was dropped", sender=sender, error=str(error))
            return
        match message:
            case messages.RpcRequest() | messages.RpcResponse():
                self.rpc.handle_message(sender, message)
            case messages.ArchivedRows() | messages.SnapshotChunk():
                self._transfer.handle_message(sender, message)
            case _:
                self.core.handle_message(sender, message, read_boottime(), read_wall_ms())
                self.flush_soon()

    def write_facts(self, slot: int, facts: Iterable[Any], *, disks: int = 2) -> "asyncio.Future[int]":
        """Write a user's facts. The future's result is the number of disks that hold them; 0: none in time.

        `disks`: how many to wait for, 1 or 2.
        """
        future: asyncio.Future[int] = self._loop.create_future()
        if self._closed:  # a shard that drains late still brings dead letters
            future.set_result(0)
            return future
        write_id = self.core.write_facts(slot, list(facts), read_boottime(), read_wall_ms(), disks=disks)
        self._waiters[write_id] = future
        if len(self._waiters) > WRITE_BATCHING_THRESHOLD:
            self.flush_soon()
        else:
            self.flush()  # at once, for the same reason as in `_on_log_appended`
        return future

    def start_job(self, job: Job) -> None:
        """Run a job without a lease. The core ignores its reports."""
        self._runner.submit_jobs([job])

    # ---- effects

    def flush(self) -> None:
        for effect in self.core.flush():
            self._execute_effect(effect)

    def _execute_effect(self, effect: Effect) -> None:  # noqa: C901 -- one case for each effect
        match effect:
            case Send(to, message):
                self.send(to, message)
            case Append(serial, items):
                self._append_to_log(serial, items)
            case RunJobs(jobs):
                self._runner.submit_jobs(jobs)
            case StopJob(key, drain):
                self._runner.stop_job(key, drain=drain)
            case FinishJob(key):
                self._runner.finish_job(key)
            case SetRate(key, rate):
                self._runner.set_job_rate(key, rate)
            case WriteSettled(write_id, level):
                future = self._waiters.pop(write_id, None)
                if future is not None and not future.done():
                    future.set_result(level)
            case Resend(to, ranges):
                self.spawn_task(self._resend_envelopes(to, ranges))
            case SendSnapshot(to, slot, heads):
                self.slot_sender.queue_slot(to, slot, heads)
            case SavePromises(serial, items):
                self._save_promises(serial, items)
            case Notice():
                self._on_notice(effect)

    def send(self, to: NodeId, message: ReplicaMessage, encoded: bytes | None = None) -> bool:
        """Queue a message; False if that failed. `encoded`: the message, if it was encoded already."""
        try:
            return self._send(to, encoded or messages.encode_message(message, compress=self._should_compress(to)))
        except MessageTooLarge as error:
            if encoded is None:  # the plan of a very large run fits when it is compressed
                return self.send(to, message, messages.encode_message(message, compress=True))
            log.error("a message is too large to send", to=to, kind=type(message).__name__, error=str(error))
            return False

    def _should_compress(self, to: NodeId) -> bool:
        """Check whether the node is in another region; messages to those are compressed."""
        return to in self.core.replicator.sync_schedule.far

    def _append_to_log(self, serial: int, items: list[tuple[int, str, int, bytes]]) -> None:
        names = [item[:3] for item in items]
        self.storage.append(
            [item[3] for item in items], lambda locations: self._on_log_appended(serial, names, locations)
        )

    def _on_log_appended(self, serial: int, names: list[tuple[int, str, int]], locations: list[LogLocation]) -> None:
        released = self.storage.on_log_appended(names, locations)
        self.core.on_log_appended(serial, read_boottime(), read_wall_ms())
        if released:
            self.core.handle_message(self.core.me, messages.Envelopes(released), read_boottime(), read_wall_ms())
        self.flush()  # at once: an answer waits for this, and a turn of a busy loop takes milliseconds

    def _save_promises(self, serial: int, items: list[bytes]) -> None:
        as_snapshot = self._promises.needs_rewrite
        self._promises.submit_records(
            self.core.leases.encode_state() if as_snapshot else items,
            lambda: self.storage.post_to_loop(self._on_promises_saved, serial),
            as_snapshot=as_snapshot,
        )

    def _on_promises_saved(self, serial: int) -> None:
        self.core.on_promises_saved(serial, read_boottime(), read_wall_ms())
        self.flush()

    async def _resend_envelopes(self, to: NodeId, ranges: list[tuple[int, str, int, int]]) -> None:
        """Send the envelopes that the other node lacks, from the log, up to a limit. `more` makes it ask again."""
        locations = [location for wanted in ranges for location in self.storage.log_index.locate_range(*wanted)]
        far = self._should_compress(to)
        resend = await asyncio.to_thread(self._read_resend_messages, locations)
        if to in self._resending_to:  # it has asked for envelopes that are on their way, and will ask again
            return
        for message in resend:
            compressed = await asyncio.to_thread(messages.encode_message, message, compress=True) if far else None
            self.send(to, message, compressed)

        if len(resend) > 1 and not far:  # a far node waits for the answer before it asks again
            self._resending_to.add(to)
            await self.slot_sender.wait_for_receiver(to)
            self._resending_to.remove(to)

    def _read_resend_messages(self, locations: list[LogLocation]) -> list[messages.Envelopes]:
        """Read up to about `MAX_RESEND_BYTES` of envelopes, as messages of at most `MAX_RESEND_MESSAGE_BYTES`."""
        envelopes = list(self._read_intact_envelopes(locations))
        truncated = sum(map(len, envelopes)) >= MAX_RESEND_BYTES
        chunks = list(chunk_by_size(envelopes, len, MAX_RESEND_MESSAGE_BYTES))
        return [messages.Envelopes(chunk, more=truncated and chunk is chunks[-1]) for chunk in chunks]

    def _read_intact_envelopes(self, locations: list[LogLocation]) -> Iterator[bytes]:
        """Yield the envelopes that can be read, until their total reaches `MAX_RESEND_BYTES`."""
        total = 0
        for location in locations:
            try:
                data = self.storage.log.read(location)
            except FileNotFoundError:
                continue  # compacted meanwhile: the file was removed
            except (LogDamaged, OSError) as error:
                log.error("an envelope cannot be read from the log", error=str(error))
                for listener in self.storage.on_damage:
                    self.storage.post_to_loop(listener, location.file)
                continue  # later envelopes of this author wait for it there; other authors' do not
            yield data
            total += len(data)
            if total >= MAX_RESEND_BYTES:
                return

    def list_log_gaps(self) -> list[LogGap]:
        """Return the envelopes that are durable here but not applied, because an earlier envelope is missing."""
        ledgers = self.core.replicator.ledgers
        return self.storage.list_log_gaps(
            lambda slot, author: ledgers[slot].heads.get(Writer(author), 0) if slot in ledgers else 0
        )
