"""Reads the first records of a source and sends them through the transforms. It opens no sink."""

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node.plugin import CollectContext, Permanent, Range, Record, ShardPlan, Since, Source
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKey
from node.execution.dead_letters import DeadLetters
from node.execution.pipeline import ShardTransforms, finish
from node.execution.plugins import JobPlugins
from node.execution.secrets import clean, scrub_record
from node.spec.effective import lower_bound

WITHIN = 15.0
"""Seconds that the source gets on a node. The answer must come before a client gives up."""
RECORDS, FIELDS, REASONS, LONGEST = 5, 100, 10, 200
"""Maximum records, fields, reasons and characters per value. The answer must fit in a message between nodes."""
QUEUE = "The source answers. No record was read, because that would take it from the queue."


class Sample(msgspec.Struct, kw_only=True):
    """The first records as the sinks would get them.

    `fields`: name -> type. `left_out`: reason -> number. `note`: why there are not more records.
    """

    source: str
    shards: int = 0
    fields: dict[str, str] = {}
    records: list[Record] = []
    left_out: dict[str, int] = {}
    note: str = ""
    sinks: list[str] = []


def trial_job(data: bytes, run: str = "try") -> Job:
    """The job that tries this canonical spec. It reads what a first run would."""
    spec = msgspec.json.decode(data, type=TaskSpec)
    since = None if spec.incremental is None else Since(spec.incremental.field, *lower_bound(spec, None))
    wanted = None if spec.range is None else Range(**msgspec.structs.asdict(spec.range))
    return Job(
        key=JobKey("try", run, "try"), tenant=spec.tenant, spec=data, token=(0, "", 0),
        mode=spec.mode, range=wanted, since=since, rate=spec.limits.rate,
    )  # fmt: skip


async def sample(job: JobPlugins, most: int, *, within: float, queues: bool) -> Sample:
    """`queues`: also read a queue, which gets its records back afterwards. Raises what the plugins raise."""
    found = Sample(source=job.source)
    try:
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(within) as limit:
            collector = await job.collector()
            stack.push_async_callback(collector.shutdown)
            await collector.check_connection()
            plans = await collector.plan(job.request())
            found.shards = len(plans)
            if queues or job.replayable:
                await _read(found, collector, job, plans, most)
            else:
                found.note = QUEUE
    except TimeoutError:
        if not limit.expired():
            raise
        if not (found.records or found.left_out):
            raise Permanent(f"it has sent nothing within {within:g} seconds", code="timeout") from None
        found.note = f"No more records came within {within:g} seconds."
    found.fields = _types(found.records, found.fields)
    del found.records[most:]
    return found


async def short_sample(job: JobPlugins) -> Sample:
    """A sample for the API: each value is a short text without secrets."""

    def text(value: Any) -> str:
        if not isinstance(value, str):
            value = msgspec.json.encode(value, enc_hook=repr).decode()
        masked = clean(scrub_record(value, job.secret_values))
        return masked if len(masked) <= LONGEST else f"{masked[: LONGEST - 1]}…"

    found = await sample(job, RECORDS, within=WITHIN, queues=False)
    names = {name: text(name)[: LONGEST // 2] for name in list(found.fields)[:FIELDS]}
    found.fields = {short: found.fields[name] for name, short in names.items()}
    found.records = [
        {short: text(record[name]) for name, short in names.items() if record.get(name) is not None}
        for record in found.records
    ]
    found.left_out = {text(reason): count for reason, count in found.left_out.items()}
    return found


async def _read(found: Sample, collector: Source, job: JobPlugins, plans: Sequence[ShardPlan], most: int) -> None:
    """Add batches to `found` until it has enough records."""
    transforms, left_out = ShardTransforms(job), Counter[str]()
    await transforms.open()
    for plan in plans:
        context = CollectContext(request=job.request(), shard=plan, batch_records=max(most, 20))
        async with contextlib.AsyncExitStack() as stack:
            batches = collector.collect(context)
            stack.push_async_callback(finish, batches)
            async for batch in batches:
                letters = DeadLetters("", allowed=sys.maxsize, keep=True, secrets=job.secret_values)
                passed = transforms.apply(batch, letters)
                left_out["by a transform"] += len(batch.records) - len(passed.records) - letters.made
                letters.add_rejected(batch, "")
                left_out.update(letter.reason for letter in letters.open)
                for drop in (*batch.dropped, *passed.dropped):
                    left_out[drop.reason] += drop.count
                found.left_out = dict((+left_out).most_common(REASONS))
                left_out = Counter(found.left_out)
                found.fields |= {} if job.spec.transform else batch.fields
                found.records += passed.records
                if len(found.records) >= most:
                    return
                await asyncio.sleep(0)  # the time limit must also end a source that never waits


def _types(records: Sequence[dict[str, Any]], known: dict[str, str]) -> dict[str, str]:
    """Field -> type. A text field also names the type that all its values fit."""
    from plugins.files.reading.casts import kind_of

    types = {}
    for name in dict.fromkeys(name for record in records for name in record):
        values = [record[name] for record in records if record.get(name) is not None]
        kind = kind_of(values) if values else "empty"
        fits = kind != "text" and all(isinstance(value, str) for value in values) and values
        types[name] = known.get(name) or (f"text, fits {kind}" if fits else kind)
    return types
