"""Sessions: byte streams between a caller on any node and a job in a worker of a node that reaches a sink.

`OpenSession` chooses that node and starts the job. The caller then sends and receives with `ExchangeSession`, and the
job with `ReadSession`. Any node takes these calls, because the id of a session names its node.

A comparison opens its session itself, with `AwaitSite`. The site is invited with its next report, and is the caller.

A session holds at most two pieces of input, which gives back-pressure. Nothing is sent twice and nothing is stored:
after any failure the caller opens a new session, and learns from the sink's position where to continue.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from msgspec.structs import replace

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.problems import build_refusal
from node.core.protocol.jobs import Job, JobReport
from node.core.protocol.wire import WireJob, unpack_job
from node.core.scheduling.task import derive_sink_requirements
from node.execution.remote.session_calls import (
    MAX_SESSION_BYTES,
    AwaitSite,
    CloseSession,
    ExchangeSession,
    InviteSite,
    OpenSession,
    ReadSession,
    SessionOutput,
)
from node.runtime.calls import NoAnswer
from node.service import Service, ServiceHost
from node.spec.effective import decode_spec
from plugins.shared.concurrency import TaskSet

T = TypeVar("T")
POLL_SECONDS = 10.0
"""The longest that a call waits. The caller then asks again."""
IDLE_TIMEOUT = 60.0
"""Seconds without a call after which a session ends."""
READING_TIMEOUT = 900.0
"""Seconds after which a comparison that does not use its session counts as lost. It may be reading the sink."""
WATCH_SECONDS = 1.0
"""Seconds between two checks that the caller of a remote sink is still there."""
MAX_DURATION = 30 * 86_400.0
"""Seconds."""
MAX_PER_OWNER = 2
MAX_OWNED = 24
"""Sessions of one site, and of all sites, on one node. Each has a connection to its sink."""


class StartSession(Call[str], name="session.start"):
    """The node that has chosen -> the chosen node: start the job. Answer: the id of the session.

    `caller`: the session ends when this node is lost, so that the sink soon releases its locks.
    """

    job: WireJob
    owner: str
    caller: str = ""


@dataclass(eq=False)
class _Session:
    owner: str
    used_at: float
    caller: str
    task: str
    input: list[bytes] = field(default_factory=list)
    output: bytearray = field(default_factory=bytearray)
    next_number: int = 0
    is_closed: bool = False
    report: JobReport | None = None
    is_reading: bool = False
    """A comparison reads the source of the owner. It does not count as a delivery."""
    served_at: float = field(default_factory=time.monotonic)


class SessionService(Service):
    """Carries the sessions of remote sinks and of sites."""

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._sessions: dict[str, _Session] = {}
        self._waiters: dict[object, list[asyncio.Future[None]]] = {}
        """A session, or None for the number of sessions -> those who wait for it to change."""
        self._jobs = TaskSet()

    async def run(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self._jobs.cancel()

    @handles
    async def _open_session(self, call: OpenSession) -> str:
        core = self.host.core
        if call.node:
            if call.node not in core.ownership.get_live_nodes():
                raise build_refusal(503, "no-node", "the node that writes to the sink is lost")
            return await self._call_node(NodeId(call.node), StartSession(call.job, call.owner, core.me))
        needs = derive_sink_requirements(decode_spec(call.job.spec), call.roots, call.origin or core.me)
        objections = core.steward.eligibility.explain_node_eligibility(needs)
        if not (eligible := [node for node, reasons in objections.items() if not reasons]):
            members = core.ownership.members
            reasons = "; ".join(f"{members[node].meta.name} {why[0]}" for node, why in list(objections.items())[:3])
            raise build_refusal(503, "no-node", f"no node can write to the sink now: {reasons}")
        node = core.me if core.me in eligible else secrets.choice(eligible)
        return await self._call_node(node, StartSession(call.job, call.owner))

    async def _call_node(self, node: NodeId, call: Call[T]) -> T:
        try:
            return await self.host.rpc.call_node(node, call, timeout=POLL_SECONDS + 5)
        except NoAnswer as error:
            raise build_refusal(503, "unavailable", f"the node that writes to the sink is lost: {error}") from None

    @handles
    async def _start_session(self, call: StartSession) -> str:
        if call.owner:
            await self._wait_for_room(call.owner)
        name = f"{self.host.core.me}-{secrets.token_hex(12)}"
        self._sessions[name] = session = _Session(call.owner, time.monotonic(), call.caller, call.job.key.task)
        self._jobs.start(self._run_job(name, session, unpack_job(call.job)))
        return name

    @handles
    async def _await_site(self, call: AwaitSite) -> str:
        name = call.session or f"{self.host.core.me}-{secrets.token_hex(12)}"
        if not call.session:
            self._sessions[name] = _Session(call.site, time.monotonic(), "", call.task, is_reading=True)
            self._jobs.start(self._forget_reading(name))
        if (session := self._sessions.get(name)) is None or session.is_closed:
            raise build_refusal(410, "session-ended", "the session has ended; open a new one")
        session.used_at = time.monotonic()
        if not session.next_number:
            await self.host.ask_live_nodes(InviteSite(call.site, call.task, name))
        has_joined = bool(call.session) and await self._wait_until(session, lambda: session.next_number > 0)
        return "" if has_joined else name

    async def _forget_reading(self, name: str) -> None:
        session = self._sessions[name]
        while not self._is_abandoned(session) and time.monotonic() - session.served_at < READING_TIMEOUT:
            await self._wait_until(session, lambda: session.is_closed)
        self._close(session)
        del self._sessions[name]

    async def _wait_for_room(self, owner: str) -> None:
        """Wait until a site may start another session. Raises Refused if that takes too long.

        An owner who opens too many sessions has lost some, so the one that was used least recently is closed.
        """

        def list_running(only: str = "") -> list[_Session]:
            deliveries = (session for session in self._sessions.values() if session.owner and not session.is_reading)
            return [session for session in deliveries if only in ("", session.owner) and not session.report]

        def has_room() -> bool:
            return len(list_running(owner)) < MAX_PER_OWNER and len(list_running()) < MAX_OWNED

        own = [session for session in list_running(owner) if not session.is_closed]
        if len(own) >= MAX_PER_OWNER:
            self._close(min(own, key=lambda session: session.used_at))
        if not await self._wait_until(None, has_room):
            raise build_refusal(503, "busy", "too many deliveries are in progress; try again", retry_after=2)

    async def _run_job(self, name: str, session: _Session, job: Job) -> None:
        """Run the job of a session in a worker, and keep its report until the caller has fetched it.

        A remote sink is stopped when its caller is gone, as it would be on one node, even if it waits for a lock.
        """
        running = asyncio.ensure_future(
            self.host.run_in_worker(replace(job, key=replace(job.key, run=name)), MAX_DURATION)
        )
        try:
            while not (await asyncio.wait([running], timeout=WATCH_SECONDS if session.caller else None))[0]:
                if self._is_abandoned(session):
                    self._close(session)
                    return
            session.report = running.result()
            session.input.clear()
            self._notify(session)
            self._notify(None)
            await self._wait_until(session, lambda: session.is_closed, IDLE_TIMEOUT)
        finally:
            running.cancel()
            del self._sessions[name]

    def _is_abandoned(self, session: _Session) -> bool:
        is_alive = not session.caller or session.caller in self.host.core.ownership.get_live_nodes()
        return session.is_closed or time.monotonic() - session.used_at > (IDLE_TIMEOUT if is_alive else WATCH_SECONDS)

    @handles
    async def _exchange_data(self, call: ExchangeSession) -> SessionOutput:
        """Pass the caller's data to the job, wait until there is something to say, and return the job's output."""
        if (node := self._locate_session(call.session)) != self.host.core.me:
            return await self._call_node(node, call)
        session = self._accept_input(call)

        def is_ready() -> bool:
            # The session of a comparison has no job that would report its end, so it ends when it is closed.
            is_over = session.report or (session.is_reading and session.is_closed)
            return bool(is_over or session.output) or (not call.wait and len(session.input) <= 1)

        await self._wait_until(session, is_ready)
        data = bytes(session.output[:MAX_SESSION_BYTES])
        session.output = session.output[MAX_SESSION_BYTES:]
        if session.is_reading and session.is_closed:
            return SessionOutput(has_ended=True)
        report = session.report
        if report is None or session.output:
            return SessionOutput(data, is_full=len(session.input) > 1, is_paused=self.host.core.executor.paused)

        # The job has ended, and this is the last of its output.
        self._close(session)
        error = report.error or ("" if report.state == "done" else "the job that writes to the sink was stopped")
        fault = None if session.owner else report.fault  # a site learns nothing about the sinks of the main mesh
        retryable = report.state != "failed" or report.retryable
        return SessionOutput(data, has_ended=True, error=error, code=report.code, retryable=retryable, fault=fault)

    def _accept_input(self, call: ExchangeSession) -> _Session:
        """Queue the data of a call for the job, and return its session. Raises Refused."""
        session = self._sessions.get(call.session)
        # A session of another site or task gets the same answer as a missing one. `task` is optional.
        if session is None or session.owner != call.owner or call.task not in ("", session.task) or session.is_closed:
            raise build_refusal(410, "session-ended", "the session has ended; open a new one")
        # Only a caller whose calls may be lost or repeated on their way numbers them.
        if call.number not in (None, session.next_number):
            self._close(session)
            raise build_refusal(410, "session-ended", "a request of the session was lost or repeated; open a new one")
        is_full = len(session.input) > 1 and not session.report
        if len(call.data) > MAX_SESSION_BYTES or (call.data and is_full):
            raise build_refusal(429, "busy", "the sink has not read the earlier data yet")

        if call.number is not None:
            session.next_number += 1
        if call.data:
            session.input.append(call.data)
        session.used_at = time.monotonic()
        self._notify(session)
        return session

    @handles
    async def _close_session(self, call: CloseSession) -> None:
        if (node := self._locate_session(call.session)) != self.host.core.me:
            await self._call_node(node, call)
        elif session := self._sessions.get(call.session):
            self._close(session)

    @handles
    async def _read_input(self, call: ReadSession) -> bytes:
        if (session := self._sessions.get(call.session)) is None:
            return b""
        session.output += call.output
        self._notify(session)
        while call.wait and not await self._wait_until(session, lambda: bool(session.input or session.is_closed)):
            session.served_at = time.monotonic()
            if self._is_abandoned(session):
                self._close(session)
        session.served_at = time.monotonic()
        self._notify(session)
        return session.input.pop(0) if call.wait and not session.is_closed else b""

    def _locate_session(self, name: str) -> NodeId:
        node = NodeId(name.partition("-")[0])
        if node != self.host.core.me and node not in self.host.core.ownership.get_live_nodes():
            raise build_refusal(410, "session-ended", "the node of the session is gone; open a new one")
        return node

    def _close(self, session: _Session) -> None:
        session.is_closed = True
        self._notify(session)

    def _notify(self, subject: object) -> None:
        for waiter in self._waiters.pop(subject, ()):
            if not waiter.done():
                waiter.set_result(None)

    async def _wait_until(self, subject: object, holds: Callable[[], bool], seconds: float = POLL_SECONDS) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not holds():
                    self._waiters.setdefault(subject, []).append(waiter := asyncio.get_running_loop().create_future())
                    await waiter
        if not (result := holds()):
            self._notify(subject)  # forgets this waiter
        return result
