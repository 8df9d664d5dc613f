"""Takes the commits of assigned tasks into the buffer, and delivers each of its logs in order.

A log that cannot be delivered holds up no other. Its entries are deleted only when the sink has them, when the source
will be read again in their place, or when a user has discarded them. A task that is no longer assigned stays among the
assignments, paused, for as long as it has undelivered records; see `UpstreamAgent._explain_orphan`.
"""

import asyncio
import contextlib
import functools
import random
import sqlite3
import time
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from collect_node._data.exact_json import from_json
from collect_node._plugin.changes import ChangePosition
from collect_node.plugin import Source
from collect_node.schema.sites import Assignment, Backlog
from collect_node.schema.spec import TaskSpec
from node.base.calls import handles
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core.protocol.jobs import DeadLetter, JobKey, JobKind
from node.execution.host import buffer_calls as calls
from node.execution.host.plugin_calls import StoreDeadLetters
from node.execution.remote import deliveries as wire
from node.execution.remote.session_calls import SessionOutput
from node.execution.remote.streams import encode_frame
from node.features.sites.protocol.traits import build_buffer_table
from node.features.sites.uplink import recovery
from node.features.sites.uplink.buffer import BUFFER_FILE, Buffer, Entry, Log, LogKey
from node.features.sites.uplink.recovery import Verdict
from node.features.sites.uplink.sending import Link, Sender, build_begin, iter_frames
from node.service import ServiceHost
from node.spec.masks import list_mask_secrets
from node.spec.streams import list_all_transforms
from plugins.shared.concurrency import wait_for_event
from plugins.shared.tables.names import matches_name
from sharding.ownership import NO_TOKEN
from state.facts import make_shard_key
from state.storage.cipher import Undecryptable

GAP_LIFE = 7 * 86_400
"""Seconds for which a gap is reported beside later notices. The main mesh shows a notice for as long."""
T = TypeVar("T")
MAX_SESSIONS = 2
MAX_ENTRIES = 500
"""Sessions at the same time, and entries in one of them."""
FIRST_DELAY = 0.5
MAX_DELAY = 30.0
"""Seconds before a delivery is tried again. The delay doubles."""
IDLE_DELAY = 30.0
"""Seconds for which the checkpoints of an idle change stream stay in the buffer, so that one session takes several."""
ROOM_TIMEOUT = 8.0
"""Seconds for which a shard waits for room in the buffer, before it stops and is tried again."""
MIN_COMMIT_LIMIT = 8 << 20
"""Bytes that one commit may have even if the buffer is smaller. A batch of the default size has less."""
DELIVERY_POLL = 0.1
"""Seconds between two looks at the buffer, while a comparison waits for its delivery."""
REFRESH_INTERVAL = 120.0
"""Seconds after which a task that has not started over is asked again."""
_TABLE_REFUSED = "table"

logger = get_logger(__name__)


class Agent(Protocol):
    """The part of the site that keeps its tasks."""

    @property
    def is_halted(self) -> bool:
        """Whether the site must not collect."""

    async def refresh_stream(self, task: str, stream: str, /) -> None:
        """Make a stream of a local task start over. Raises Refused."""

    async def renew_instance(self) -> None:
        """Register a new instance, so that the main mesh refuses any clone."""


class DeliveryFailed(Exception):
    """A delivery to the main mesh has failed.

    `blocked`: the delivery will fail until somebody acts. `sealed`: see `Backlog.sealed_error`.
    """

    def __init__(self, text: str, code: str, *, blocked: bool = False, sealed: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.blocked = blocked
        self.sealed = sealed


@dataclass(eq=False)
class _Delivery:
    """How the delivery of one log is going. `is_checked`: the sink has confirmed the head.

    `excused`, `faults`: see `Begin`. `stopped`: see `Head`.
    """

    key: LogKey
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    failure: DeliveryFailed | None = None
    excused: list[tuple[int, int, int]] = field(default_factory=list)
    faults: dict[str, wire.StoppedTable] = field(default_factory=dict)
    stopped: dict[str, wire.StoppedTable] = field(default_factory=dict)
    is_checked: bool = False
    refreshed: tuple[int, float] = (-1, 0.0)
    """The generation that was last asked to start over, and when."""


class Forwarder:
    """Buffers the commits of a site, and delivers them.

    `full_at`: when a shard last had to wait for room, in seconds since the epoch.
    """

    def __init__(self, host: ServiceHost, link: Link, agent: Agent) -> None:
        self._host = host
        self._sender = Sender(link)
        self._agent = agent
        self._assignments: Mapping[str, tuple[Assignment, str]] = {}
        self._thread = ThreadPoolExecutor(1, "buffer")
        self._buffer: Buffer | None = None
        self._error = ""
        self._limit = 0
        self._deliveries: dict[LogKey, _Delivery] = {}
        self._has_new_log = asyncio.Event()
        self._has_room = asyncio.Event()
        self._sessions = asyncio.Semaphore(MAX_SESSIONS)
        self.full_at: float | None = None

    @property
    def used_bytes(self) -> int:
        return self._buffer.used_bytes if self._buffer else 0

    def set_assignments(self, assignments: Mapping[str, tuple[Assignment, str]]) -> None:
        """Replace the assignments, and wake the deliveries if they have changed.

        `assignments`: the id in the main mesh -> the assignment, and the id of the local task.
        """
        if assignments != self._assignments:
            self._assignments = dict(assignments)
            for delivery in self._deliveries.values():
                delivery.wake.set()

    def on_link_up(self) -> None:
        for delivery in self._deliveries.values():
            if delivery.failure and delivery.failure.code == "link":
                delivery.wake.set()

    async def read_backlogs(self) -> dict[str, Backlog]:
        """Sum the logs of each task."""
        if self._error:
            return {task: Backlog(error=self._error, code="buffer", blocked=True) for task in self._assignments}

        by_task: dict[str, list[tuple[str, Log, DeliveryFailed | None]]] = {}
        if self._buffer:
            for key, log in list(self._buffer.logs.items()):
                delivery = self._deliveries.get(key)
                by_task.setdefault(key[0], []).append((key[1], log, delivery.failure if delivery else None))

        backlogs = {task: _sum_logs(logs) for task, logs in by_task.items()}
        for (task, _), delivery in self._deliveries.items():
            if task in backlogs:
                backlogs[task].stopped |= {name: table.sealed_error for name, table in delivery.stopped.items()}
        return backlogs

    def count_undelivered(self, task: str) -> int | None:
        """Count the records of a task in the buffer. None: the buffer is not open."""
        if self._buffer is None:
            return None
        return sum(log.records for key, log in list(self._buffer.logs.items()) if key[0] == task)

    async def run(self, limit_bytes: int) -> None:
        """Open the buffer, and deliver it until cancelled."""
        loop = asyncio.get_running_loop()
        self._limit = limit_bytes
        try:
            buffer = await loop.run_in_executor(self._thread, Buffer, self._host.data, self._host.secrets.cipher)
        except (sqlite3.Error, OSError, ValueError) as error:
            remedy = "if it is damaged, stop the node and remove it; the site then reads its sources again"
            self._error = f"the buffer {BUFFER_FILE} cannot be opened: {error}; {remedy}"
            logger.error(self._error)
            return
        self._buffer = buffer

        # Each log has its own task, which is started when the log appears.
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    self._has_new_log.clear()
                    for key in set(buffer.logs) - self._deliveries.keys():
                        self._deliveries[key] = _Delivery(key)
                        group.create_task(self._deliver_forever(buffer, self._deliveries[key]))
                    await self._has_new_log.wait()
        finally:
            self._buffer = None
            await loop.run_in_executor(self._thread, buffer.close)

    async def _call_buffer(self, method: Callable[..., T], *arguments: Any, **keywords: Any) -> T:
        call = functools.partial(method, *arguments, **keywords)
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, call)
        except (sqlite3.Error, Undecryptable) as error:
            raise build_refusal(503, "buffer", f"the buffer of the site cannot be used: {error}") from None

    # ---- collection

    def _authorize_shard(self, shard: calls.BufferedShard) -> tuple[Buffer, Assignment]:
        assignment, local_task = self._assignments.get(shard.task, (None, ""))
        if assignment is None or local_task != shard.local_task:
            raise build_refusal(403, "permission", "only a task that the main mesh has assigned can deliver to it")
        if self._buffer is None:
            raise build_refusal(503, "buffer", self._error or "the buffer is not open yet")
        return self._buffer, assignment

    @handles
    async def _open_shard(self, call: calls.OpenBuffer) -> calls.OpenedShard:
        shard = call.shard
        key = (call.shard.task, call.shard.stream)
        buffer, assignment = self._authorize_shard(shard)
        if self._agent.is_halted:  # a clone would take the changes of its original
            raise build_refusal(503, "buffer", "the site waits until the main mesh accepts it")

        # A log of an earlier task with this id is removed. Its undelivered rows go only after a full refresh.
        discarded = 0
        if key in buffer.logs and buffer.logs[key].created_ms != assignment.created_ms:
            discarded = buffer.logs[key].records
            if discarded and not assignment.refreshes:
                command = f"{_format_run_command((assignment, ''))} --full-refresh"
                raise build_refusal(
                    503,
                    "buffer",
                    f"the task was created again, and the site has {discarded:,} undelivered rows from before; "
                    f"it waits for them. To discard them, run `{command}`",
                )
            await self._remove_log(buffer, key)

        refreshes = _count_stream_refreshes(assignment, key[1])
        definition = (assignment.created_ms, *shard.definition, refreshes)
        before = buffer.logs.get(key)
        new = Log(created_ms=assignment.created_ms, seen_accepts=assignment.accepts, seen_reloads=assignment.reloads)
        try:
            refreshes += assignment.refreshes
            state = await self._call_buffer(buffer.open_shard, call, definition, new, refreshes=refreshes)
            if discarded:
                await self._call_buffer(
                    buffer.update_log,
                    key,
                    notice=f"the task was created again, so the site has discarded {discarded:,} undelivered rows",
                    notice_at=time.time(),
                )
            log = buffer.logs[key]
            return calls.OpenedShard(state, self._limit, log.is_reload, log.list_mask_keys(shard), not log.published)
        finally:
            self._has_new_log.set()
            if before and before.local_generation != shard.generation and key in self._deliveries:
                self._deliveries[key].wake.set()

    @handles
    async def _append_data(self, call: calls.AppendBuffer) -> calls.BufferAnswer:
        buffer, _ = self._authorize_shard(call.shard)
        if call.offset > max(self._limit, MIN_COMMIT_LIMIT):
            detail = f"a single batch or transaction needs more than the whole buffer of {self._limit:,} bytes"
            await self._call_buffer(buffer.abort_commit, call.shard)
            raise build_refusal(413, "buffer-size", f"{detail}; raise upstream.buffer_size at the site")
        if call.data and not call.offset:
            await self._wait_for_room()
        moved = await self._call_buffer(buffer.append_data, call)
        if call.commit is not None:
            self._wake_delivery(call.shard)
        stopped = await self._list_stopped_tables(buffer, call.shard) if call.commit else []
        return calls.BufferAnswer(moved, is_full=self.used_bytes >= self._limit, stopped=stopped)

    async def _list_stopped_tables(self, buffer: Buffer, shard: calls.BufferedShard) -> list[str]:
        """List the tables whose changes the sink leaves out; none while the buffer may have a new load for them."""
        delivery = self._deliveries.get((shard.task, shard.stream))
        if delivery is None or not delivery.stopped:
            return []
        entries = await self._call_buffer(buffer.list_entries, delivery.key, MAX_ENTRIES)
        if len(entries) == MAX_ENTRIES or any(entry.has_action for entry in entries):
            return []
        return [name for name, table in delivery.stopped.items() if not table.is_loading]

    async def _wait_for_room(self) -> None:
        """Wait until a new commit may begin. Raises Refused after ROOM_TIMEOUT.

        A commit that has begun does not wait, or shards could fill the buffer with data that none of them commits.
        """
        try:
            async with asyncio.timeout(ROOM_TIMEOUT):
                while self.used_bytes >= self._limit:
                    self._has_room.clear()
                    await self._has_room.wait()
        except TimeoutError:
            self.full_at = time.time()
            raise build_refusal(
                503,
                "buffer-full",
                f"the buffer of {self._limit:,} bytes is full; collection continues when some of it is delivered",
            ) from None

    @handles
    async def _read_positions(self, call: calls.ReadBufferPositions) -> dict[str, calls.ShardState]:
        buffer, _ = self._authorize_shard(call.shard)
        return await self._call_buffer(buffer.read_positions, (call.shard.task, call.shard.stream), call.shard.run)

    @handles
    async def _publish_run(self, call: calls.PublishBuffer) -> None:
        buffer, _ = self._authorize_shard(call.shard)
        await self._call_buffer(buffer.publish_run, call.shard, replaces=call.replaces)
        self._wake_delivery(call.shard)

    @handles
    async def _report_log_gap(self, call: calls.ReportLogGap) -> None:
        """Note that the log of the source has a gap.

        The site reloads only once the sink has confirmed its head, because a restored site may find a later position
        there.
        """
        key = (call.task, "")
        delivery = self._deliveries.get(key)
        if self._buffer is not None and delivery:
            await self._call_buffer(self._buffer.update_log, key, gap_generation=call.generation)
            delivery.is_checked = False
            delivery.wake.set()

    @handles
    async def _await_delivery(self, call: calls.AwaitDelivery) -> None:
        key = (call.task, call.stream)
        if (buffer := self._buffer) is None:
            raise build_refusal(503, "buffer", self._error or "the buffer is not open yet")
        entries = await self._call_buffer(buffer.list_entries, key, -1)
        last = next((entry.id for entry in reversed(entries) if not _is_checkpoint(entry)), None)
        while last is not None and await self._call_buffer(buffer.has_entry, key, last):
            delivery = self._deliveries.get(key)
            if delivery and delivery.failure and delivery.failure.code != "link":
                raise build_refusal(
                    409,
                    "not-delivering",
                    "the site cannot deliver its buffer, so rows are still on their way; see `collect sites show`",
                )
            await asyncio.sleep(DELIVERY_POLL)

    def _wake_delivery(self, shard: calls.BufferedShard) -> None:
        delivery = self._deliveries.get((shard.task, shard.stream))
        if delivery and delivery.failure is None:  # after a failure, it waits for its retry
            delivery.wake.set()

    # ---- delivery

    async def _deliver_forever(self, buffer: Buffer, delivery: _Delivery) -> None:
        delay = FIRST_DELAY
        while delivery.key in buffer.logs:
            delivery.wake.clear()
            try:
                wait = await self._deliver_log(buffer, delivery)
                delivery.failure = None
                delay = FIRST_DELAY
            except Exception as error:  # noqa: BLE001 -- the node also runs the tasks of its owner
                failure = _describe_failure(error)
                is_new = str(failure) != str(delivery.failure)
                if is_new and (failure.code != "link" or delivery.failure is None):
                    logger.warning("a delivery failed", task=delivery.key[0], stream=delivery.key[1], error=str(error))
                delivery.failure = failure
                delay = MAX_DELAY if failure.blocked else min(MAX_DELAY, delay * 2)
                wait = max(delay * random.uniform(0.5, 1), getattr(error, "retry_after", None) or 0)
            await wait_for_event(delivery.wake, wait)
        del self._deliveries[delivery.key]
        self._has_new_log.set()

    async def _deliver_log(self, buffer: Buffer, delivery: _Delivery) -> float | None:
        """Do the next step for a log. Returns the seconds until another is due; None: when the log changes."""
        key = delivery.key
        entries = await self._call_buffer(buffer.list_entries, key, MAX_ENTRIES)
        log = buffer.logs.get(key)
        is_needed = entries or key[0] in self._assignments
        if log is None or not is_needed:
            await self._remove_log(buffer, key)
            return 0

        if log.stale_generation is not None:  # the local task must start over
            wait = await self._refresh_task(buffer, delivery, log.stale_generation)
            if not entries:  # otherwise they are from before a reload
                return wait
        if await self._begin_reload(buffer, delivery, log):
            return 0

        # Even without entries, ask the sink once whether it is where the log expects: the site may have been restored.
        needs_head_check = not delivery.is_checked and log.delivered is not None
        if not (entries or needs_head_check):
            return None
        is_idle = entries and all(map(_is_checkpoint, entries))
        if is_idle and delivery.is_checked:  # see IDLE_DELAY
            wait = entries[0].at + IDLE_DELAY - time.time()
            if 0 < wait <= IDLE_DELAY:
                return wait

        try:
            await self._send_entries(buffer, delivery, log, entries)
        except Refused as refused:
            is_task_gone = refused.problem.status == 404 and key[0] not in self._assignments
            if not is_task_gone:
                raise
            await self._remove_log(buffer, key)
        except DeliveryFailed as failure:
            if not (failure.blocked and await self._unblock_log(buffer, delivery, failure)):
                raise
        return 0

    async def _begin_reload(self, buffer: Buffer, delivery: _Delivery, log: Log) -> bool:
        """Reload if the user has asked for it, or if the log of the source has a gap. Returns whether to look again."""
        key = delivery.key
        if key[0] not in self._assignments:
            return False
        assignment = self._assignments[key[0]][0]
        if assignment.paused:
            return False

        if assignment.reloads != log.seen_reloads:
            seen: dict[str, Any] = {"seen_reloads": assignment.reloads}
            if assignment.reloads < log.seen_reloads:  # the main mesh was restored
                await self._call_buffer(buffer.update_log, key, **seen)
            elif recovery.can_reload(log) and self._is_replayable(key[0]):
                await self._call_buffer(buffer.reload_log, key, **seen, may_accept=True)
            else:
                await self._call_buffer(
                    buffer.update_log, key, **seen, notice=recovery.NOT_RELOADED, notice_at=time.time()
                )
            return True

        if delivery.is_checked and log.gap_generation is not None and log.gap_generation == log.local_generation:
            await self._call_buffer(buffer.reload_log, key, notice=recovery.RELOADED, notice_at=time.time())
            logger.warning(recovery.RELOADED, task=key[0])
            return True
        return False

    async def _refresh_task(self, buffer: Buffer, delivery: _Delivery, generation: int) -> float:
        task, stream = delivery.key
        asked, asked_at = delivery.refreshed
        if task in self._assignments and (asked != generation or time.monotonic() - asked_at >= REFRESH_INTERVAL):
            try:
                await self._agent.refresh_stream(self._assignments[task][1], stream)
            except Refused as refused:
                if not (refused.problem.type.endswith("no-stream") and buffer.logs[delivery.key].may_accept):
                    raise
                # The table was removed from the task, so the reload does not concern it.
                fields = {"stale_generation": None, "is_reload_due": False, "may_accept": False}
                await self._call_buffer(buffer.update_log, delivery.key, **fields)
            delivery.refreshed = generation, time.monotonic()
        return REFRESH_INTERVAL

    async def _send_entries(self, buffer: Buffer, delivery: _Delivery, log: Log, entries: list[Entry]) -> None:
        """Deliver the entries in one session, and act on the answers. Raises DeliveryFailed, Refused, ConnectionError.

        Without entries, only check the head of the sink: a restored site may be unable to collect until it knows that.
        """
        key = delivery.key
        letters = list[DeadLetter]()
        mismatches = list[wire.Mismatch]()
        refused_tables = list[wire.TableRefused]()
        stopped = dict[str, wire.StoppedTable]()

        async def on_message(message: wire.ReceiverMessage) -> None:
            nonlocal stopped
            if isinstance(message, wire.Refusal):
                letters.append(message.letter)
            elif isinstance(message, wire.Mismatch):
                mismatches.append(message)
            elif isinstance(message, wire.TableRefused):
                refused_tables.append(message)
            elif isinstance(message, wire.StoppedTables):
                stopped = delivery.stopped = message.tables
            else:  # a commit, a publication or a notice of the sink
                if isinstance(message, wire.Committed):
                    delivery.stopped = stopped
                    delivery.faults = {}
                await self._store_letters(delivery, letters, entries)
                await self._call_buffer(buffer.record_answer, key, message)
                self._has_room.set()

        read_chunk = functools.partial(self._call_buffer, buffer.read_chunk)
        if entries:
            frames = iter_frames(log, entries, delivery.excused, read_chunk, delivery.faults)
        else:
            frames = _iter_check_frames(log)
        async with self._sessions:
            output = await self._sender.send_session(key[0], frames, on_message)

        # The sink refuses only one table, so the next session can leave it out. If this session has already tried that,
        # the error fails the delivery.
        if output.error and refused_tables and refused_tables[0].table not in delivery.faults:
            await self._stop_table(buffer, delivery, refused_tables[0], output)
            return
        if output.error:
            raise DeliveryFailed(output.error, output.code, blocked=not output.retryable, sealed=output.sealed_error)

        await self._store_letters(delivery, letters, entries)
        if mismatches:
            await self._handle_mismatch(buffer, delivery, mismatches[0])
        else:
            await self._finish_session(buffer, delivery, has_used_acceptance=log.may_accept and bool(entries))

    async def _handle_mismatch(self, buffer: Buffer, delivery: _Delivery, mismatch: wire.Mismatch) -> None:
        """Act on a sink that is not where the log expects it. The cause may be only an answer that was lost."""
        if await self._record_lost_answers(buffer, delivery.key, mismatch):
            self._has_room.set()
            return
        await self._resolve_mismatch(buffer, delivery, mismatch)
        delivery.is_checked = True

    async def _finish_session(self, buffer: Buffer, delivery: _Delivery, *, has_used_acceptance: bool) -> None:
        """Note that the sink was where the log expected it. `has_used_acceptance`: `Log.may_accept` ends here."""
        key = delivery.key
        if key in buffer.logs and not buffer.logs[key].entries:
            delivery.excused = []
        if has_used_acceptance and key in buffer.logs:
            await self._call_buffer(buffer.update_log, key, may_accept=False)
        delivery.is_checked = True

    async def _stop_table(
        self, buffer: Buffer, delivery: _Delivery, refused: wire.TableRefused, output: SessionOutput
    ) -> None:
        """Let the next session leave out a table. Raises DeliveryFailed if the user must agree to that first."""
        task = delivery.key[0]
        obstacle = await self._explain_stop_obstacle(buffer, delivery, refused.table) if refused.is_lossy else ""
        if obstacle:
            if not self._has_accepted_sink(task, buffer.logs[delivery.key]):
                command = f"{_format_run_command(self._assignments.get(task))} --accept-sink"
                raise DeliveryFailed(
                    f"table {refused.table}: {output.error}; the delivery waits until this is solved, because "
                    f"{obstacle}. To give up the buffered changes of this table and stop only it, run `{command}`",
                    _TABLE_REFUSED,
                    blocked=True,
                    sealed=output.sealed_error,
                )
            await self._call_buffer(buffer.update_log, delivery.key, seen_accepts=self._assignments[task][0].accepts)
        delivery.faults[refused.table] = wire.StoppedTable(output.sealed_error)

    async def _explain_stop_obstacle(self, buffer: Buffer, delivery: _Delivery, table: str) -> str:
        """Say why the site does not give up the buffered changes of a table by itself; "" if it does."""
        oldest = await self._call_buffer(buffer.list_entries, delivery.key, 1)
        if oldest and time.time() - oldest[0].at >= self._host.config.upstream.max_gap:
            return "the backlog is older than upstream.max_gap, and may have changes that the source no longer has"
        run = buffer.logs[delivery.key].run
        shards = await self._call_buffer(buffer.read_positions, delivery.key, run.name if run else "")
        followed = _list_followed_tables(shards)
        if followed and followed <= {table, *delivery.stopped, *delivery.faults}:
            return "no other table is left"
        return ""

    async def _store_letters(self, delivery: _Delivery, letters: list[DeadLetter], entries: list[Entry]) -> None:
        """Make the records that the sink has refused dead letters of the local task, and empty the list."""
        task, stream = delivery.key
        if letters and task in self._assignments:
            shard = make_shard_key(stream, "0") if stream else "0"
            job = JobKey(self._assignments[task][1], entries[0].local_run, JobKind.SHARD, shard)
            own = [replace(letter, shard=shard) for letter in letters]
            await self._host.rpc.call_local(StoreDeadLetters(job, NO_TOKEN, task, 1, own, is_late=True))
        delivery.excused += [tuple(letter.position) for letter in letters]
        letters.clear()

    async def _record_lost_answers(self, buffer: Buffer, key: LogKey, mismatch: wire.Mismatch) -> bool:
        """Delete the entries that the sink has, although the site has not heard so. Returns whether there were any."""
        head = mismatch.head
        answers: list[wire.Committed | wire.Published] = [
            wire.Committed(head.id, head.sequence, 0),
            wire.Committed(mismatch.after, mismatch.sequence, 0),
        ]
        entries = await self._call_buffer(buffer.list_entries, key, 1)
        published = recovery.infer_publication(buffer.logs[key], entries[0], mismatch) if entries else None
        if published:
            answers.append(published)
        for answer in answers:
            if await self._call_buffer(buffer.record_answer, key, answer):
                return True
        return False

    async def _resolve_mismatch(self, buffer: Buffer, delivery: _Delivery, mismatch: wire.Mismatch) -> None:
        """Raise DeliveryFailed unless the site can continue by itself, or the user has accepted the sink."""
        key = delivery.key
        head = mismatch.head
        await self._call_buffer(buffer.update_log, key, sink_generation=mismatch.generation)
        log = buffer.logs[key]
        state = buffer.unseal_state(head.state)
        verdict = recovery.judge_mismatch(log, mismatch, state, replayable=self._is_replayable(key[0]))

        if verdict in (Verdict.REBASE, Verdict.RESTART):
            notice = recovery.REBASED if state else recovery.RESTARTED
            await self._agent.renew_instance()
            onto = recovery.build_rebased_log(log, mismatch, state)
            await self._call_buffer(buffer.rebase_log, key, onto, state, notice)
            self._has_room.set()
            logger.warning(buffer.logs[key].notice, task=key[0], stream=key[1])
        elif verdict is Verdict.ACCEPT or (log.may_accept and log.entries) or self._has_accepted_sink(key[0], log):
            if entries := await self._call_buffer(buffer.list_entries, key, 1):
                offsets = (
                    log.offsets if verdict is Verdict.BEHIND else recovery.compute_offsets(log, entries[0], mismatch)
                )
                await self._accept_sink(buffer, key, offsets=offsets)
            if verdict is Verdict.ACCEPT:
                await self._call_buffer(buffer.update_log, key, notice=recovery.ACCEPTED, notice_at=time.time())
                await self._agent.renew_instance()
        else:
            raise DeliveryFailed(verdict.value, f"sink-{verdict.name.lower()}", blocked=True)

    def _is_replayable(self, task: str) -> bool:
        plugin = self._assignments[task][0].spec["source"]["plugin"] if task in self._assignments else ""
        return (self._host.registry.find_source(plugin) or Source).replayable

    def _has_accepted_sink(self, task: str, log: Log) -> bool:
        return task in self._assignments and self._assignments[task][0].accepts > log.seen_accepts

    async def _accept_sink(self, buffer: Buffer, key: LogKey, **fields: Any) -> None:
        seen = self._assignments[key[0]][0].accepts if key[0] in self._assignments else 0
        fields |= {"accepts": True, "published": 0, "seen_accepts": seen, "may_accept": False}
        await self._call_buffer(buffer.update_log, key, **fields)

    async def _unblock_log(self, buffer: Buffer, delivery: _Delivery, failure: DeliveryFailed) -> bool:
        """Apply what the user has decided about a delivery that is blocked. Returns False if there is nothing."""
        key = delivery.key
        log = buffer.logs[delivery.key]
        oldest = await self._call_buffer(buffer.list_entries, key, 1)
        replayable = self._is_replayable(key[0])
        # The refused entries are from before the task started over. If the source cannot give them again, they can be
        # discarded only if the task now forbids them.
        if oldest and oldest[0].run.generation < log.generation and (replayable or failure.code == "forbidden"):
            await self._unblock_old_generations(buffer, key, log, failure, replayable=replayable)
            return True

        # Only the check of the head has failed, and it concerns a generation that the task has left.
        if not log.entries and log.delivered is not None and log.delivered.generation < log.generation:
            delivery.is_checked = True
            return True

        if failure.code == "schema-changed" and replayable:
            command = _format_run_command(self._assignments.get(key[0]))
            raise DeliveryFailed(
                f"{failure}. "
                f"If the delivery stays blocked by what the buffer has, run `{command} --full-refresh` afterwards",
                failure.code,
                blocked=True,
                sealed=failure.sealed,
            )
        if not failure.code.startswith("sink-"):
            return False

        # The sink is not where the log expects it. The user can accept that, also by asking for a reload.
        if log.may_accept and not log.entries:  # its first commit is still to come
            delivery.is_checked = True
            return True
        if log.may_accept or self._has_accepted_sink(key[0], log):
            await self._accept_sink(buffer, key)
            return True
        raise _add_remedy(failure, self._assignments.get(key[0]), key[1], log, replayable=replayable)

    async def _unblock_old_generations(
        self, buffer: Buffer, key: LogKey, log: Log, failure: DeliveryFailed, *, replayable: bool
    ) -> None:
        """Discard or deliver the refused entries from before the task started over, as the user has decided.

        Raises DeliveryFailed with the choices if the user has not decided yet.
        """
        if replayable and not await self._may_discard_old_generations(buffer, key):
            if failure.code.startswith("sink-") and self._has_accepted_sink(key[0], log):
                await self._accept_sink(buffer, key)
                return
            raise _add_refresh_remedy(failure, self._assignments.get(key[0]))
        if not replayable and not self._has_accepted_sink(key[0], log):  # the source cannot give the rows again
            raise _add_discard_remedy(failure, self._assignments.get(key[0]))

        await self._call_buffer(buffer.drop_old_generations, key, recovery.DISCARDED)
        if not replayable:
            await self._accept_sink(buffer, key)
        self._has_room.set()

    async def _may_discard_old_generations(self, buffer: Buffer, key: LogKey) -> bool:
        """Check that the user has asked for a full refresh since, or that the next run would replace the records."""
        if key[0] not in self._assignments:
            return False
        assignment = self._assignments[key[0]][0]
        refreshes = assignment.refreshes + _count_stream_refreshes(assignment, key[1])
        log = buffer.logs[key]
        for entry in await self._call_buffer(buffer.list_entries, key, log.entries):
            if entry.run.generation >= log.generation or not entry.records:
                continue
            is_refreshed = entry.refreshes < refreshes
            is_replaced = entry.run.task_mode == "full" and entry.run.mode == "replace"
            if not (is_refreshed or is_replaced):
                return False
        return True

    async def _remove_log(self, buffer: Buffer, key: LogKey) -> None:
        if (log := buffer.logs.get(key)) is not None:
            if log.records:
                event = "the undelivered rows of a task are discarded"
                logger.warning(event, task=key[0], stream=key[1], records=log.records)
            await self._call_buffer(buffer.remove_log, key)
            self._has_room.set()


def _list_followed_tables(shards: Mapping[str, calls.ShardState]) -> set[str]:
    """List the tables that a change stream reads, according to the checkpoints of its run."""
    followed = set[str]()
    for shard in shards.values():
        with contextlib.suppress(msgspec.ValidationError):  # a plan, or a position within a transaction
            tables = msgspec.convert(from_json(shard.position), ChangePosition).tables
            followed |= {name for name, state in tables.items() if not state.status}
    return followed


def _is_checkpoint(entry: Entry) -> bool:
    """Check whether an entry has only the position of an idle change stream."""
    return entry.run.changes and entry.kind == "commit" and not entry.weight


async def _iter_check_frames(log: Log) -> AsyncIterator[bytes]:
    assert log.delivered is not None
    yield encode_frame(replace(build_begin(log, log.delivered), only_checks=True)) + encode_frame(wire.End())


def _describe_failure(error: Exception) -> DeliveryFailed:
    if isinstance(error, DeliveryFailed):
        return error
    if isinstance(error, ConnectionError):
        # The main mesh chooses the addresses, so the text would let it scan the network of the site.
        return DeliveryFailed("the link to the main mesh has failed; the log of the site has the reason", "link")
    is_link = isinstance(error, Refused) and error.problem.status in (401, 409)
    return DeliveryFailed(str(error), "link" if is_link else "delivery")


def _count_stream_refreshes(assignment: Assignment, stream: str) -> int:
    return sum(count for name, count in assignment.stream_refreshes.items() if matches_name(name, stream))


def _format_run_command(assigned: tuple[Assignment, str] | None) -> str:
    return f"collect run {assigned[0].name if assigned else 'TASK'} --site SITE"


def _has_mask_keys(assignment: Assignment) -> bool:
    spec = msgspec.convert(assignment.spec | {"sink": [build_buffer_table(assignment)]}, TaskSpec)
    return bool(list_mask_secrets(list_all_transforms(spec)))


def _add_remedy(
    failure: DeliveryFailed, assigned: tuple[Assignment, str] | None, stream: str, log: Log, *, replayable: bool
) -> DeliveryFailed:
    command = _format_run_command(assigned)
    only = f" --stream {stream}" if stream else ""
    refresh = f" To collect everything again and replace the site's rows, run `{command} --full-refresh{only}`."
    if recovery.can_reload(log):
        refresh = f" To read all rows again and keep the others in the sink, run `{command} --reload`.{refresh}"
    accept = f" To deliver the buffer and accept a gap or duplicates, run `{command} --accept-sink`"
    if failure.code == "sink-foreign" and assigned and _has_mask_keys(assigned[0]):
        accept += f". {recovery.UNKNOWN_MASK_KEY}"
    remedies = f"{refresh}{accept}" if replayable else accept
    return DeliveryFailed(f"{failure}.{remedies}", failure.code, blocked=True, sealed=failure.sealed)


def _add_refresh_remedy(failure: DeliveryFailed, assigned: tuple[Assignment, str] | None) -> DeliveryFailed:
    command = _format_run_command(assigned)
    text = f"{failure}. The site keeps the undelivered rows that it has collected before the task was changed"
    if failure.code.startswith("sink-"):
        text += f". To deliver them all the same, run `{command} --accept-sink`"
    text += f". To discard them and read the source again, run `{command} --full-refresh`"
    return DeliveryFailed(text, failure.code, blocked=True, sealed=failure.sealed)


def _add_discard_remedy(failure: DeliveryFailed, assigned: tuple[Assignment, str] | None) -> DeliveryFailed:
    cause = "The site has collected rows before the task was changed, and its source cannot give them again"
    command = f"{_format_run_command(assigned)} --accept-sink"
    return DeliveryFailed(
        f"{failure}. {cause}. To discard them, run `{command}`", failure.code, blocked=True, sealed=failure.sealed
    )


def _merge_mask_keys(logs: list[Log]) -> dict[str, str]:
    """Map each secret to the check values that the logs have used, without streams from before a start-over.

    A secret has several values while the tables are refreshed one by one.
    """
    newest = max((log.definition[:2] for log in logs if log.definition), default=None)
    values: dict[str, set[str]] = {}
    for log in logs:
        if log.definition and log.definition[:2] == newest:
            for used in log.mask_keys:
                values.setdefault(used.secret, set()).add(used.check_value)
    return {secret: " ".join(sorted(check_values)) for secret, check_values in values.items()}


def _find_current_time(logs: list[Log]) -> float | None:
    """Return the time up to which the sink has the data of a task: that of its oldest log with entries, if any."""
    waiting = [log.current_at for log in logs if log.entries and log.current_at]
    if waiting:
        return min(waiting)
    return max(log.current_at or 0 for log in logs) or None


def _sum_logs(logs: list[tuple[str, Log, DeliveryFailed | None]]) -> Backlog:
    """Add up the logs of a task, each given with its stream and its failure. A blocked delivery is shown first."""

    def name_stream(stream: str, text: object) -> str:
        return f"table {stream}: {text}" if stream else str(text)

    states = [log for _, log, _ in logs]
    delivered_at = max(log.delivered_at or 0 for log in states) or None
    backlog = Backlog(
        records=sum(log.records for log in states),
        bytes=sum(log.size for log in states),
        current_at=_find_current_time(states),
        delivered_records=sum(log.delivered_records for log in states),
        delivered_at=delivered_at,
        refused=sum(log.refused for log in states),
        mask_keys=_merge_mask_keys(states),
    )

    if failures := [(stream, failure) for stream, _, failure in logs if failure]:
        stream, failure = max(failures, key=lambda item: item[1].blocked)
        backlog.error = name_stream(stream, failure)
        backlog.code = failure.code
        backlog.blocked = failure.blocked
        backlog.sealed_error = failure.sealed

    stream, log, _ = max(logs, key=lambda item: item[1].notice_at or 0)
    if log.notice:
        backlog.notice = name_stream(stream, log.notice)
        backlog.notice_at = log.notice_at

    stream, log, _ = max(logs, key=lambda item: item[1].gap_at)
    is_recent = time.time() - log.gap_at < GAP_LIFE
    if log.gap and is_recent and log.gap not in backlog.notice:
        backlog.notice = f"{name_stream(stream, log.gap)}; also, {backlog.notice}"
    return backlog
