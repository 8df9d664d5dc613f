"""`collect try`: reads the first records of a task's source, without a node and without writing anything."""

import asyncio
import collections
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from cyclopts import Parameter

from node.cli.failures import FAILED, OK, USAGE, Failure, clean, problem_text
from node.cli.output import emit, facts, table
from node.cli.session import Output
from node.cli.spec_files import read_specs

if TYPE_CHECKING:
    from node.config.config import Config
    from node.execution.plugins import JobPlugins
    from node.spec.check import Checked

WITHIN = 60.0
"""Seconds that the source gets."""
WIDE = 6
"""Columns that a table of records shows."""


class Seen(msgspec.Struct, kw_only=True):
    """The first records as the sinks would get them. `fields`: name -> type. `left_out`: reason ->
    number.
    """

    source: str
    shards: int
    fields: dict[str, str]
    records: list[dict[str, Any]]
    left_out: dict[str, int]
    sinks: list[str] = []


def try_task(
    file: Annotated[str, Parameter(help="Task file. - reads standard input.")],
    *,
    records: Annotated[int, Parameter(help="How many records to show.")] = 5,
    config: Annotated[Path | None, Parameter(help="node.toml with the roots and networks to use.")] = None,
    output: Output = "table",
) -> int:
    """Connect to the source of a task and show its first records. Needs no node, and writes nothing.

    It uses the folders and secrets that a node would have if you started it here.

    For example:

        collect try weather.toml
    """
    from node.config.config import ConfigError, load
    from node.spec.destination import destination

    (label, spec), *more = read_specs(file)
    if more:
        raise Failure(f"{file} holds {1 + len(more)} tasks; try one at a time", USAGE)
    try:
        settings = load(config, os.environ, {})
    except ConfigError as error:
        raise Failure(str(error), USAGE) from None
    tasks = _checked(label, spec, settings)
    seen = asyncio.run(_try(tasks[0], settings, max(1, records)))
    folders = {name: str(root.path) for name, root in settings.roots.items()}
    seen.sinks = [destination(sink, folders) for task in tasks for sink in task.spec.sink]
    if output == "table":
        _show(seen)
    else:
        emit(seen, seen.records, output)
    return OK if seen.records else FAILED


def _checked(label: str, spec: dict[str, Any], config: "Config") -> list["Checked"]:
    from node.execution.secrets import Secrets
    from node.problems import invalid
    from node.spec.check import SpecChecker
    from node.spec.model import SpecContext
    from node.spec.problems import InvalidSpec
    from plugins.registry import Registry

    placed = {"placement": None, "on_partition": None}  # the mesh decides about these
    context = SpecContext(
        roots={name: root.shared for name, root in config.roots.items()},
        folders={name: str(root.path) for name, root in config.roots.items()},
        secrets=Secrets(config.node.data_dir / "secrets").names(),
        nodes=frozenset(),
        replicas=1,
        programs=frozenset(config.exec.programs),
    )
    try:
        wanted = {key: value for key, value in spec.items() if key not in placed}
        return SpecChecker(Registry.installed(), context).check_file(wanted)
    except InvalidSpec as error:
        raise Failure(f"{label}: {problem_text(invalid(error.items, 'the task').problem)}", USAGE) from None


async def _try(checked: "Checked", config: "Config", most: int) -> Seen:
    from node.execution.job import failure, where

    async with _plugins(checked, config) as job:
        try:
            async with asyncio.timeout(WITHIN) as limit:
                return await _seen(job, most)
        except Exception as error:  # noqa: BLE001 -- a plugin may raise anything
            if limit.expired():
                raise Failure(f"the source has sent nothing within {WITHIN:g} seconds") from None
            fault = failure(error, f"source {job.source}", job.secret_values)
            place = "" if fault.expected else f"\n  at {where(error)}"
            raise Failure(clean(fault.message) + place) from None


async def _seen(job: "JobPlugins", most: int) -> Seen:
    collector: Any = await job.collector()
    try:
        if (check := getattr(collector, "check", None)) is not None:
            await check()
        plans = await collector.plan(job.request())
        found, types, left_out = await _first(collector, job, plans, most)
    finally:
        await collector.shutdown()
    return Seen(
        source=job.source,
        shards=len(plans),
        fields=_types(found, types),
        records=found[:most],
        left_out=dict(+left_out),
    )


@contextlib.asynccontextmanager
async def _plugins(checked: "Checked", config: "Config") -> AsyncIterator["JobPlugins"]:
    """The plugins of the task, as a node that starts here would run them."""
    from node.core.protocol.jobs import Job, JobKey
    from node.execution.loop import Turn
    from node.execution.plugin_context import Tally
    from node.execution.plugins import JobPlugins, PluginHost
    from node.execution.programs import programs_of
    from node.execution.roots import roots_of
    from node.execution.secrets import Secrets
    from node.security.data_keys import secrets_cipher
    from node.spec.effective import lower_bound
    from plugins.api import Range, Since
    from plugins.http.session import Web
    from plugins.net import NetworkRules
    from plugins.registry import Registry

    spec = checked.spec
    since = None if spec.incremental is None else Since(spec.incremental.field, *lower_bound(spec, None))
    wanted = None if spec.range is None else Range(**msgspec.structs.asdict(spec.range))
    rules = NetworkRules(**msgspec.structs.asdict(config.network))
    web = Web(rules)
    host = PluginHost(
        registry=Registry.installed(),
        roots=roots_of(config),
        secrets=Secrets(config.node.data_dir / "secrets", cipher=secrets_cipher(config)),
        metrics=Tally().for_plugin,
        clock=time.time,
        monotonic=time.monotonic,
        log=lambda *_, **__: None,
        turn=Turn(time.monotonic),
        http=web.session,
        network=rules,
        programs=programs_of(config),
    )
    job = Job(
        key=JobKey("try", "try", "plan"), tenant=checked.tenant, spec=checked.data, token=(0, "", 0),
        mode=spec.mode, range=wanted, since=since,
    )  # fmt: skip
    try:
        yield JobPlugins(job, host)
    finally:
        await web.close()


async def _first(
    collector: Any, job: "JobPlugins", plans: Sequence[Any], most: int
) -> tuple[list[dict[str, Any]], dict[str, str], "collections.Counter[str]"]:
    """The first records of the first shards after the transforms, the types that the source tells, and what is left
    out.
    """
    from node.execution.dead_letters import DeadLetters
    from node.execution.transforms import ShardTransforms
    from plugins.api import CollectContext

    transforms = ShardTransforms(job)
    await transforms.open()
    letters = DeadLetters("", allowed=sys.maxsize, keep=True, secrets=job.secret_values)
    found, types, left_out = list[dict[str, Any]](), dict[str, str](), collections.Counter[str]()
    for plan in plans:
        context = CollectContext(request=job.request(), shard=plan, batch_records=max(most, 20))
        async with contextlib.aclosing(collector.collect(context)) as batches:
            async for batch in batches:
                letters.add_rejected(batch, "")
                types |= {} if job.spec.transform else batch.fields
                made = letters.made
                passed = transforms.apply(batch, letters)
                for drop in (*batch.dropped, *passed.dropped):
                    left_out[drop.reason] += drop.count
                refused = letters.made - made
                left_out["by a transform"] += len(batch.records) - len(passed.records) - refused
                found += passed.records
                if len(found) >= most:
                    break
        if len(found) >= most:
            break
    left_out.update(letter.reason for letter in letters.open)
    return found, types, left_out


def _types(records: Sequence[dict[str, Any]], known: dict[str, str]) -> dict[str, str]:
    """Field -> type. Of a text also the type that all its values fit."""
    from plugins.files.casts import kind_of

    types = {}
    for name in dict.fromkeys(name for record in records for name in record):
        values = [record[name] for record in records if record.get(name) is not None]
        kind = kind_of(values) if values else "empty"
        fits = kind != "text" and all(isinstance(value, str) for value in values) and values
        types[name] = known.get(name) or (f"text, fits {kind}" if fits else kind)
    return types


def _show(seen: Seen) -> None:
    print(facts({"source": seen.source, "shards": seen.shards, "would write to": ", ".join(seen.sinks)}))
    if not seen.records:
        print("\nthe source has no records for this task")
    else:
        print(f"\n{table([{'field': name, 'type': kind} for name, kind in seen.fields.items()])}")
        shown = list(seen.fields)[:WIDE]
        print(f"\n{table([{name: record.get(name) for name in shown} for record in seen.records])}")
    for reason, count in seen.left_out.items():
        print(f"left out: {count:,} {clean(reason)}")
