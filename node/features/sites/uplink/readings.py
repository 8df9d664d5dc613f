"""Sends the rows of a source to a comparison in the main mesh, over the site's own outgoing link.

The answer to a report names the sessions in which comparisons wait. For each, the site starts a job of the kind
"serve-source", and passes requests and replies between the two sessions.
See `node.features.sites.protocol.source_calls`.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Mapping

import msgspec
from structlog import get_logger

from collect_node.plugin import Permanent
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Task
from node.base.clock import read_wall_ms
from node.base.problems import Refused
from node.core.protocol.jobs import Job, JobKey, JobKind
from node.core.protocol.wire import pack_job
from node.execution.remote.deliveries import MAX_FRAME_BYTES
from node.execution.remote.session_calls import (
    MAX_SESSION_BYTES,
    CloseSession,
    ExchangeSession,
    OpenSession,
    SessionOutput,
)
from node.execution.remote.streams import FrameReader, encode_frame
from node.features.sites.protocol.source_calls import SourceReply
from node.features.sites.uplink.reports import redact_error
from node.features.sites.uplink.sending import Link, Sender
from node.service import ServiceHost
from node.spec.diff_tasks import REQUESTED, Comparison, build_diff_task
from plugins.shared.concurrency import TaskSet
from sharding.ownership import NO_TOKEN

MAX_READINGS = 8
"""Sessions at the same time, as many as a comparison has by default. Each has a connection to the source."""
MAX_REMEMBERED = 1000
"""Sessions that were joined. The main mesh may name one again after it has ended."""
_NO_TASK = "the site does not run the task; see `collect sites show`"

log = get_logger(__name__)


class _SessionEnded(Exception):
    """The comparison has closed its session."""


class _MainSession:
    """The site's end of the session of a comparison. The methods raise Refused, ConnectionError and _SessionEnded."""

    def __init__(self, sender: Sender, name: str, task: str) -> None:
        self._sender = sender
        self._query = {"task": task, "session": name, "gather": "false"}
        self._number = 0
        self._reader = FrameReader[msgspec.Raw](msgspec.Raw, MAX_FRAME_BYTES)
        self._requests = deque[msgspec.Raw]()
        self._is_full = False

    async def send_bytes(self, data: bytes) -> None:
        """Send a part of a reply. Without data, keep the session alive."""
        sent = 0
        while True:
            body = b"" if self._is_full else data[sent : sent + self._sender.request_bytes]
            await self._post_body(body, wait=False)
            if (sent := sent + len(body)) == len(data):
                return

    async def receive_request(self) -> bytes:
        """Wait a few seconds for the next request, and return its frame; empty if there is none yet."""
        if not self._requests:
            await self._post_body(b"", wait=True)
        return encode_frame(self._requests.popleft()) if self._requests else b""

    async def _post_body(self, body: bytes, *, wait: bool) -> None:
        query = self._query | {"number": str(self._number), "wait": str(wait).lower()}
        while True:
            try:
                output = (await self._sender.post_body(body, query)).output
                break
            except Refused as refused:
                if refused.problem.status != 429 or refused.retry_after is None:
                    raise
                await asyncio.sleep(refused.retry_after)
        if output.has_ended:
            raise _SessionEnded
        self._number += 1
        self._is_full = output.is_full
        self._requests += self._reader.feed(output.data)


class SourceReadings:
    """Serves the sessions in which the main mesh reads a source of this site.

    `find_task`: returns the local task for an id in the main mesh, if the site runs it.
    """

    def __init__(self, host: ServiceHost, link: Link, find_task: Callable[[str], Task | None]) -> None:
        self._host = host
        self._sender = Sender(link)
        self._find_task = find_task
        self._joined = deque[str](maxlen=MAX_REMEMBERED)
        self._running = TaskSet()

    async def run(self) -> None:
        """Wait until cancelled, and then end all sessions."""
        try:
            await asyncio.Event().wait()
        finally:
            self._running.cancel()

    def join_sessions(self, sessions: Mapping[str, str]) -> None:
        """Start to serve the new sessions, each given with the id of its task.

        Those that find no room are named again in the next answer.
        """
        for name, task in sessions.items():
            if len(self._running) < MAX_READINGS and name not in self._joined:
                self._joined.append(name)
                self._running.start(self._serve_session(name, task))

    async def _serve_session(self, name: str, task_id: str) -> None:
        main = _MainSession(self._sender, name, task_id)
        try:
            task = self._find_task(task_id)
            failure = await self._pass_messages(main, task) if task else SourceReply(error=_NO_TASK)
            await main.send_bytes(encode_frame(failure))
        except _SessionEnded:
            pass
        except (Refused, ConnectionError, Permanent) as error:  # the comparison tries again
            if not (isinstance(error, Refused) and error.problem.status == 410):
                log.warning("a comparison with the main mesh was interrupted", task=task_id, reason=str(error))

    async def _pass_messages(self, main: _MainSession, task: Task) -> SourceReply:
        """Serve the requests with a job, until that fails. Returns the reply that says so."""
        call = self._host.rpc.call_local
        spec = build_diff_task(msgspec.convert(task.spec, TaskSpec), Comparison(task=task.id), REQUESTED)
        key = JobKey(
            f"{task.id}.{REQUESTED}", "", JobKind.SERVE_SOURCE
        )  # the task has other bound names than its diff task
        job = Job(key=key, tenant=task.tenant, spec=spec, token=NO_TOKEN, load_ms=read_wall_ms())
        local = await call(OpenSession(pack_job(job), node=self._host.core.me))
        try:
            output = SessionOutput()
            while not output.has_ended:
                if request := await main.receive_request():
                    output = await self._pass_reply(main, local, request)
                else:  # keep the job alive
                    output = await call(ExchangeSession(local))
        finally:
            with contextlib.suppress(Refused):
                await call(CloseSession(local))
        log.warning("the source cannot be read for a comparison", task=task.name, reason=output.error)
        is_plain = output.code == "not-comparable"
        place = "see the log of its node"
        text = output.error if is_plain else redact_error(task, output.code, output.error, output.fault, place=place)
        return SourceReply(error=text, retryable=output.retryable)

    async def _pass_reply(self, main: _MainSession, local: str, request: bytes) -> SessionOutput:
        """Give the job a request, and send its reply piece by piece. Returns its last output."""
        reader = FrameReader[msgspec.Raw](msgspec.Raw, MAX_FRAME_BYTES)
        output = SessionOutput()
        while True:
            size = 0 if output.is_full else MAX_SESSION_BYTES
            piece = request[:size]
            request = request[size:]
            output = await self._host.rpc.call_local(ExchangeSession(local, piece, wait=not request))
            await main.send_bytes(output.data)
            if output.has_ended or reader.feed(output.data):
                return output
