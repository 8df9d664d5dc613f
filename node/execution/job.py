"""Carries out one job of any kind, and turns exceptions into error codes.

Kinds: "plan" splits a run into shards, "shard" runs one of them, "publish" publishes a finished run, and
"solo" runs the only shard of a task and publishes it. "try" reads the first records, and "erase" deletes records
from a sink; they belong to no run.
`failure` turns any exception into a code, a message without secrets, and whether to try again.
"""

import asyncio
import contextlib
import errno
import re
import traceback
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from collect_node.plugin import (
    Checkpoint,
    CollectError,
    Effect,
    Erasure,
    Permanent,
    PositionMoved,
    RecordError,
    Retryable,
    ShardPlan,
    Sink,
    Source,
)
from node.core.protocol.jobs import FixedPlan, Job, Report, missing_cursor, position_digest, unusable
from node.execution.loop import Control, StopReason
from node.execution.pipeline import Pipeline
from node.execution.plugins import UNENCODABLE, JobPlugins, PluginHost
from node.execution.progress import Progress
from node.execution.secrets import clean, scrub
from node.execution.sink_check import ShardsLost, SinkConflict, require_shards, verify_sink
from node.execution.trial import short_sample

LONGEST_MESSAGE = 1000
"""Characters of an error text that are kept, because every replica stores it."""
GRACE = 10.0
"""Seconds that a job past its time limit gets to commit before it is cancelled."""
MOST_SHARDS = 120_000
LARGEST_PLAN, LARGEST_COMPRESSED = 24 << 20, 7 << 20
"""Bytes. The plan and history of a larger run would not fit into a message between nodes."""
LONGEST_WARMING = 60.0
"""Seconds."""
_CODES = {errno.ENOSPC: "disk-full", errno.EDQUOT: "disk-full", errno.EMFILE: "files", errno.ENFILE: "files"}
_SHARD_KEY = re.compile(r"[A-Za-z0-9._-]{1,64}")


class JobRun:
    """One job from its start to its last report.

    `emit` receives the reports: exactly one last report with state done, planned, failed or stopped. `run`
    raises only if something other than `control` cancels its asyncio task.
    """

    __slots__ = (
        "_deadline",
        "_emit",
        "_host",
        "_pipeline",
        "_sinks",
        "_started",
        "_step",
        "control",
        "job",
        "plugins",
        "prompt",
    )

    def __init__(self, plugins: JobPlugins, host: PluginHost, emit: Callable[[Report], None]) -> None:
        self.plugins = plugins
        self.job: Job = plugins.job
        self.control = Control()
        self._host = host
        self._emit = emit
        self._pipeline: Pipeline | None = None
        self._sinks: tuple[Sink, ...] = ()
        """The sinks that this job plans with or publishes. A pipeline has its own."""
        self._started = host.monotonic()
        timeout = plugins.spec.limits.timeout
        self._deadline = None if timeout is None else self._started + timeout
        self._step = ""
        self.prompt = False
        """Set before the last report. True if a solo job ran from start to success within one turn, without waiting."""

    async def run(self, task: "asyncio.Task[None] | None" = None) -> None:
        """`task`: the asyncio task that this runs in, if the caller knows it."""
        self.control.begin(task)
        waited: list[bool] = []
        asyncio.get_running_loop().call_soon(waited.append, True)
        try:
            fields = await self._work()
        except asyncio.CancelledError:
            if not self.control.absorb():
                raise
            fields = self._ended()
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 -- a plugin may raise anything, even SystemExit
            fields = self._failed(error)
        finally:
            self.control.close()
            await self._close()
        if self._pipeline is not None:
            fields = {**self._pipeline.progress.final(), **fields}
        seconds = self._host.monotonic() - self._started
        job = self.job
        whole = job.key.kind == "solo" and job.resume is None and not job.letters
        self.prompt = whole and fields["state"] == "done" and not waited and not self._host.turn.over()
        self._report_end(Report(key=job.key, token=job.token, attempt=job.attempt, seconds=seconds, **fields))

    def _report_end(self, report: Report) -> None:
        """Send the last report. If it cannot be encoded, the job fails and says so: without a last report the run
        would never end.
        """
        try:
            self._emit(report)
        except UNENCODABLE as error:
            fault = Permanent(f"faulty plugin: its result cannot be reported ({_text(error)})", code="plugin")
            self._emit(refusal(self.job, fault, tuple(self.plugins.secret_values)))

    def tick(self, now: float) -> None:
        """Enforce the time limit and report progress. Call it a few times a second. `now`: monotonic seconds."""
        if self._deadline is not None and now > self._deadline:
            if self.control.stop_reason is None:
                self.control.request_stop(StopReason.TIMEOUT)
            elif now > self._deadline + GRACE:
                self.control.force()
        elif self._pipeline is not None:
            self._pipeline.tick(now)

    async def _work(self) -> dict[str, Any]:
        match self.job.key.kind:
            case "plan":
                return await self._plan()
            case "shard":
                return await self._shard(publish=False)
            case "solo":
                return await self._shard(publish=True)
            case "publish":
                await self._publish(self.job.shards, self.job.records)
                return {"state": "done"}
            case "warm":
                await self.control.wait(self._warm)
                return {"state": "done"}
            case "try":
                self._step = f"source {self.plugins.source}"
                return {"state": "done", "notes": msgspec.to_builtins(await short_sample(self.plugins))}
            case "erase":
                return {"state": "done", "notes": await self._erase()}
            case kind:
                raise Permanent(f"this node cannot run jobs of kind {kind!r}; upgrade collect-node on it", code="kind")

    async def _warm(self) -> None:
        """Load the plugins for an upcoming run, and let the source prepare. The run reports any error."""
        with contextlib.suppress(CollectError, TimeoutError):
            for index in range(len(self.plugins.spec.sink)):
                self.plugins.sink_setup(index)
            if self.plugins.source_setup()[0].warm_up is Source.warm_up:
                return
            collector = await self.plugins.collector()
            try:
                async with asyncio.timeout(LONGEST_WARMING):
                    await collector.warm_up()
            finally:
                await collector.shutdown()

    async def _erase(self) -> dict[str, Any]:
        """Delete records from one sink. The job's `notes` hold its index and the erasure.

        Returns the number of `records`, and as `remains` the places in which the sink's state still has a value.
        """
        index = self.job.notes["sink"]
        self._step = f"sink {self.plugins.spec.sink[index]['plugin']}"
        sink = await self.plugins.sink(index)
        try:
            erasure = msgspec.convert(self.job.notes["erasure"], Erasure)
            records = int(await sink.erase_records(erasure))
            remains = await sink.find_remains(erasure) if erasure.values else []
            return {"records": records, "remains": remains}
        finally:
            await sink.shutdown()

    async def _plan(self) -> dict[str, Any]:
        self._step = f"source {self.plugins.source}"
        collector = await self.plugins.collector()
        try:
            plans = await self.control.wait(lambda: collector.plan(self.plugins.request()))
        finally:
            await collector.shutdown()
        if plans is None:
            return self._ended()
        _check(plans)
        plan = FixedPlan(tuple(plans), self.job.since, dict(collector.source_state))
        await self._create_verified_sinks()
        plan = await self._agreed(plan)
        return {"state": "planned", "plans": plan.shards, "since": plan.since, "notes": plan.notes}

    async def _agreed(self, plan: FixedPlan) -> FixedPlan:
        """The plan of this run. The first plan stored in the sink wins.

        On both sides of a network partition a steward may plan the same run. The source, or the number of nodes, may
        look different there, so the plans may differ. Each side would then publish its own shards, duplicating rows. So
        the plan is stored in the sink as the position of a shard named "plan", which only one side can move from
        null.
        """
        for index, sink in enumerate(self._sinks):
            if sink.effect is not Effect.EXACTLY_ONCE:
                continue
            self._step = f"sink {self.plugins.spec.sink[index]['plugin']}"
            known = (await sink.open(self.plugins.sink_context(index, shard="plan"))).position
            if known is None:
                try:
                    await sink.commit(None, Checkpoint(msgspec.to_builtins(plan)))
                except PositionMoved as moved:
                    known = moved.position
            return plan if known is None else msgspec.convert(known, FixedPlan)
        return plan

    async def _shard(self, *, publish: bool) -> dict[str, Any]:
        self._pipeline = pipeline = Pipeline(self.plugins, self._host, self.control, self._emit)
        await pipeline.run()
        if not pipeline.done:
            return self._ended()
        if publish:
            await pipeline.close()
            progress = pipeline.progress
            if error := self._unusable(progress):
                raise Permanent(error, code="nothing-usable")
            if error := missing_cursor(self.job.since, progress.high, progress.records):
                raise Permanent(error, code="field")
            if self.control.stop_reason is StopReason.STOP:
                return self._ended()
            self.control.shielded = True  # do not stop half-way through publishing
            await self._publish(("0",), progress.records)
        return {"state": "done"}

    def _unusable(self, progress: Progress) -> str:
        counts = progress.counts
        return unusable(counts.read, progress.records, counts.drops, least=self.job.least)

    async def _publish(self, shards: Sequence[str], records: int) -> None:
        """Check all sinks before any of them publishes."""
        await self._create_verified_sinks()
        for index, sink in enumerate(self._sinks):
            self._step = f"sink {self.plugins.spec.sink[index]['plugin']}"
            await sink.publish(self.plugins.summary(index, shards, records))

    async def _create_verified_sinks(self) -> None:
        """Create the sinks, and compare them with what the mesh knows. They are shut down when the job ends."""
        for index, chosen in enumerate(self.plugins.spec.sink):
            self._step = f"sink {chosen['plugin']}"
            sink = await self.plugins.sink(index)
            self._sinks += (sink,)
            if sink.verifiable:
                await verify_sink(self.plugins, index, sink)
                await require_shards(self.plugins, index, sink, self._reported_positions())

    def _reported_positions(self) -> dict[str, int]:
        """Map each finished shard to the digest of its last position."""
        if self._pipeline is not None:
            return {"0": position_digest(self._pipeline.progress.position)}
        return dict(zip(self.job.shards, self.job.positions, strict=False))  # an older steward sends none

    def _ended(self) -> dict[str, Any]:
        """The last report of a job that was asked to stop early."""
        if self.control.stop_reason is not StopReason.TIMEOUT:
            return {"state": "stopped"}
        limit = self.plugins.spec.limits.timeout
        message = f"took longer than limits.timeout ({limit:g} s); the next attempt continues from the last commit"
        return {"state": "failed", "code": "timeout", "error": message}

    def _failed(self, error: BaseException) -> dict[str, Any]:
        step = self._step or (self._pipeline.step if self._pipeline is not None else "")
        fields = failed(error, step, self.plugins, self._host)
        if self._pipeline is not None and fields["code"] == "dead-letters":
            self._pipeline.progress.keep_open_letters()
        return fields

    async def _close(self) -> None:
        closers = [sink.shutdown for sink in self._sinks]
        if self._pipeline is not None:
            closers += [self._pipeline.close]
        for close in closers:
            try:
                await close()
            except Exception as error:  # noqa: BLE001 -- committed rows are safe whatever happens here
                self._host.log("a plugin failed to close", task=self.job.key.task, error=type(error).__name__)


def failed(error: BaseException, step: str, plugins: JobPlugins, host: PluginHost) -> dict[str, Any]:
    """The fields of the last report of a job that raised `error`. An unexpected error is also logged."""
    fault, key = failure(error, step, plugins.secret_values), plugins.key
    if not fault.expected:
        host.log(
            "a job failed unexpectedly",
            task=key.task,
            shard=key.shard,
            error=fault.message,
            where=where(error),
        )
    return {
        "state": "failed",
        "code": fault.code,
        "error": fault.message,
        "retryable": fault.retryable,
        "after": fault.after,
        "patience": fault.patience,
        "lost_shards": tuple(error.shards) if isinstance(error, ShardsLost) else (),
        "sink_generation": error.generation if isinstance(error, SinkConflict) else None,
    }


def refusal(job: Job, error: BaseException, secrets: Sequence[str] = ()) -> Report:
    """The last report of a job that could not start."""
    fault = failure(error, "", secrets)
    return Report(
        key=job.key,
        state="failed",
        token=job.token,
        attempt=job.attempt,
        position=job.resume,
        error=fault.message,
        code=fault.code,
        retryable=fault.retryable,
    )


def _fits(plan: bytes) -> bool:
    return len(plan) <= LARGEST_PLAN and len(zlib.compress(plan, 1)) <= LARGEST_COMPRESSED


def _check(plans: Sequence[ShardPlan]) -> None:
    if len(plans) > MOST_SHARDS or not _fits(msgspec.msgpack.encode(plans, enc_hook=repr)):
        raise Permanent(
            f"the plan of {len(plans):,} shards is too large: at most {MOST_SHARDS:,} shards and "
            f"{LARGEST_PLAN >> 20} MiB, or {LARGEST_COMPRESSED >> 20} MiB when compressed; "
            "lower limits.shards, choose a larger step, or divide the source among tasks",
            code="plan",
        )
    keys = [plan.key for plan in plans]
    wrong = next((key for key in keys if not _SHARD_KEY.fullmatch(key)), None)
    if wrong is not None:
        raise Permanent(
            f"faulty plugin: {wrong!r} is not a valid shard key ([A-Za-z0-9._-], 1 to 64 characters)",
            code="plugin",
        )
    if len(set(keys)) != len(keys):
        raise Permanent("faulty plugin: two shards have the same key", code="plugin")


class Failure(msgspec.Struct, frozen=True):
    """What went wrong in a job.

    `after`, `patience`: the two times of a `Retryable`. `expected`: the plugin raised the error on purpose.
    """

    code: str
    message: str
    retryable: bool
    after: float | None = None
    patience: float | None = None
    expected: bool = True


def failure(error: BaseException, step: str, secrets: Iterable[str]) -> Failure:
    """Describe `error`. `step`: what the job was doing, such as "source http".

    An exception that is not a CollectError may be temporary, so it is retryable.
    """
    text = f"{step}: {_text(error)}" if step else _text(error)
    message = clean(scrub(text, secrets))[:LONGEST_MESSAGE]
    match error:
        case Retryable(after=after, give_up_after=patience):
            return Failure(error.code, message, retryable=True, after=after, patience=patience)
        case PositionMoved():
            return Failure(error.code, message, retryable=True)
        case Permanent() | RecordError():
            return Failure(error.code, message, retryable=False)
        case CollectError():
            return Failure(error.code, message, retryable=True)
        case OSError():
            return Failure(_CODES.get(error.errno or 0, "io"), message, retryable=True, expected=False)
        case _:
            return Failure("error", message, retryable=True, expected=False)


def where(error: BaseException) -> str:
    """The place that raised the exception, as `file:line in function`. The source line is left out: it may
    hold secrets.
    """
    frames = traceback.extract_tb(error.__traceback__)
    return f"{frames[-1].filename}:{frames[-1].lineno} in {frames[-1].name}" if frames else ""


def _text(error: BaseException) -> str:
    if isinstance(error, CollectError):
        return str(error)
    text = str(error)
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
