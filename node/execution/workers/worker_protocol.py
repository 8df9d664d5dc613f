"""The messages between a node and its worker processes: MessagePack frames over a socket pair.

    node -> worker    WorkerSetup (first, once), StartJob, StartBundle, StopWorkerJob, FinishWorkerJob, SetWorkerRate,
                      WorkerReply
    worker -> node    Ready, Heartbeat, JobReported, BundleProgress, PluginLogged, PluginCounted, TargetCounted,
                      LoopBlocked, CallsEnded, WorkerCall

A frame is its length (4 bytes, big-endian) followed by one message. Both ends run the same program and the
socket is private. So a frame that does not decode is a bug, and the error is raised.
"""

import asyncio
import itertools
import struct
from collections.abc import Callable, Iterator
from typing import Any, cast

import msgspec

from collect_node._data.nesting import MAX_REPORT_DEPTH, check_packed_depth
from node.base.calls import Ask, Call, R, decode_call
from node.base.problems import Refused, build_refusal
from node.config.credentials import CredentialsConfig
from node.core.protocol.jobs import Job, JobBundle, JobKey, JobReport
from node.execution.host.plugin_calls import PLUGIN_CALLS
from node.execution.host.plugin_host import Cadence
from node.execution.host.programs import NO_PROGRAMS, ProgramRules
from node.execution.jobs.bundle import BundleProgress
from node.execution.workers.watchdog import OverdueCall

_LENGTH = struct.Struct(">I")


class WorkerSetup(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The first message to a worker, with everything that it needs to run plugins.

    Attributes:
        registry: The "module:callable" that creates the plugin registry.
        roots: The folder of each root, by name.
        private: The paths in the roots that no task may open.
        secrets: The folder of the secrets, if the node has one.
        network: The arguments of `NetworkRules`.
        data_keys: The keys with which the files of the secrets are encrypted.
        wording: The phrases in which the node's process words its remedies; see `collect_node._plugin.remedies`.
        outside_plugins: The outside plugins that all jobs of this worker use, each as "kind:name".

    """

    registry: str
    roots: dict[str, str]
    private: list[str]
    secrets: str | None
    network: dict[str, Any]
    cadence: Cadence
    data_keys: tuple[bytes, ...] = ()
    programs: ProgramRules = NO_PROGRAMS
    credentials: dict[str, CredentialsConfig] = {}
    wording: dict[str, str] = {}
    outside_plugins: tuple[str, ...] = ()


class Ready(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """The answer to WorkerSetup."""


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """Sent several times a second, to show that the worker's event loop runs. It is not answered.

    Attributes:
        committing: The jobs that must stop, but are still saving their work.
        calls: The serial numbers of the calls of Python functions that are in progress.
        overdue: The calls of plain methods that have outlasted a stop or a timeout.
        has_leftovers: Whether a function may have left a thread or a program behind; see `retirement`.

    """

    committing: list[JobKey]
    calls: tuple[int, ...] = ()
    overdue: list[OverdueCall] = []
    has_leftovers: bool = False


class LoopBlocked(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """An outside plugin blocks the worker's event loop. `description` names it and the line. It is not answered."""

    description: str


class StartBundle(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Run a bundle. Answered by BundleProgress, until every job is accounted for."""

    number: int
    bundle: JobBundle


class StartJob(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Run a job. Answered by its reports."""

    job: Job


class StopWorkerJob(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Stop a job; `drain`: commit first. Answered by the job's last report."""

    key: JobKey
    drain: bool


class FinishWorkerJob(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Let a job begin no further request or function call. Answered by CallsEnded, or by the job's last report."""

    key: JobKey


class CallsEnded(msgspec.Struct, frozen=True, array_like=True, tag=27):
    """A job that must finish has no open call any more, and now drains. It is not answered."""

    key: JobKey


class SetWorkerRate(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Change the rate limit of a running job, in units per second. 0 removes it."""

    key: JobKey
    rate: float


class JobReported(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A job's progress or its end."""

    report: JobReport


class PluginLogged(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A log line of a plugin."""

    event: str
    fields: dict[str, Any]


class PluginCounted(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """What plugins counted since the last message: plugin -> name -> amount."""

    counts: dict[str, dict[str, int]]


class TargetCounted(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Worker -> node: a function is about to be called for a target (`change` is 1), or has ended (-1)."""

    key: JobKey
    target: str
    change: int


class WorkerCall(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A call from a plugin to its node, which answers with a `WorkerReply`.

    Attributes:
        number: A serial number, which the reply repeats.
        name: The wire name of the call.
        arguments: The fields of the call.

    """

    number: int
    name: str
    arguments: Any


class WorkerReply(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The node's answer to a `WorkerCall`.

    `value`: the answer, or the problem and `retry_after` if the request was refused.
    """

    number: int
    ok: bool
    value: Any


Message = (
    WorkerSetup
    | Ready
    | Heartbeat
    | LoopBlocked
    | StartBundle
    | BundleProgress
    | StartJob
    | StopWorkerJob
    | FinishWorkerJob
    | CallsEnded
    | SetWorkerRate
    | JobReported
    | PluginLogged
    | PluginCounted
    | TargetCounted
    | WorkerCall
    | WorkerReply
)

_encoder = msgspec.msgpack.Encoder(enc_hook=repr)
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_frame(message: Message) -> bytes:
    body = _encoder.encode(message)
    if isinstance(message, JobReported | BundleProgress):
        check_packed_depth(body, MAX_REPORT_DEPTH)  # the ledger would ignore a fact that is too deep
    return _LENGTH.pack(len(body)) + body


class FrameDecoder:
    """Splits a byte stream into messages."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Message]:
        """Yield the messages that `data` completes."""
        self._buffer += data
        offset = 0
        while len(self._buffer) - offset >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer, offset)
            if len(self._buffer) - offset - _LENGTH.size < length:
                break
            offset += _LENGTH.size
            yield _decoder.decode(bytes(self._buffer[offset : offset + length]))
            offset += length
        del self._buffer[:offset]


class WorkerCalls:
    """The worker's end: sends calls to the node and waits for the replies."""

    def __init__(self, send: Callable[[WorkerCall], None]) -> None:
        self._send = send
        self._waiting: dict[int, asyncio.Future[WorkerReply]] = {}
        self._numbers = itertools.count(1)

    async def call_service(self, call: Call[R]) -> R:
        """Send a call to the node and return its answer. Raises Refused."""
        number = next(self._numbers)
        future = self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            self._send(WorkerCall(number, call.wire_name, call))
            reply = await future
        finally:
            del self._waiting[number]
        if not reply.ok:
            raise Refused.from_wire(reply.value)
        return cast("R", msgspec.convert(reply.value, call.answer_type))

    def handle_reply(self, message: WorkerReply) -> None:
        future = self._waiting.get(message.number)
        if future is not None and not future.done():
            future.set_result(message)


def _find_call_type(name: str) -> type[Call[Any]] | None:
    """Return the call with this name if a worker may make it. The buffer's calls are imported only when needed."""
    if name in PLUGIN_CALLS:
        return PLUGIN_CALLS[name]
    from node.execution.host.buffer_calls import BUFFER_CALLS

    return BUFFER_CALLS.get(name)


async def answer_call(request: WorkerCall, ask: Ask | None) -> WorkerReply:
    """Answer one call of a worker, at the node's end."""
    try:
        call_type = _find_call_type(request.name)
        if ask is None or call_type is None:
            raise build_refusal(501, "not-known-here", f"this node offers no {request.name}")
        value = await ask(decode_call(call_type, request.arguments))
    except Refused as refused:
        return WorkerReply(request.number, False, refused.to_wire())
    return WorkerReply(request.number, True, value)
