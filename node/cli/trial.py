"""`collect try`: reads the first records of a task's source, without a node and without writing anything."""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator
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
    from node.execution.trial import Sample
    from node.spec.check import Checked

WITHIN = 60.0
"""Seconds that the source has to deliver its records."""
WIDE = 6
"""Columns that a table of records shows."""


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
    from node.spec.sinks import destinations

    (label, spec), *more = read_specs(file)
    if more:
        raise Failure(f"{file} holds {1 + len(more)} tasks; try one at a time", USAGE)
    try:
        settings = load(config, os.environ, {})
    except ConfigError as error:
        raise Failure(str(error), USAGE) from None
    tasks = _checked(label, spec, settings)
    for hint in dict.fromkeys(hint for task in tasks for hint in task.hints):
        print(f"warning: {label}: {clean(hint)}", file=sys.stderr)
    seen = asyncio.run(_try(tasks[0], settings, max(1, records)))
    folders = {name: str(root.path) for name, root in settings.roots.items()}
    seen.sinks = [line for task in tasks for line in destinations(task.spec, folders)]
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
        programs=frozenset(config.exec.programs),
    )
    try:
        wanted = {key: value for key, value in spec.items() if key not in placed}
        return SpecChecker(Registry.installed(), context).check_file(wanted)
    except InvalidSpec as error:
        raise Failure(f"{label}: {problem_text(invalid(error.items, 'the task').problem)}", USAGE) from None


async def _try(checked: "Checked", config: "Config", most: int) -> "Sample":
    from node.execution.job import failure, where
    from node.execution.trial import sample

    async with _plugins(checked, config) as job:
        try:
            return await sample(job, most, within=WITHIN, queues=True)
        except Exception as error:  # noqa: BLE001 -- a plugin may raise anything
            fault = failure(error, f"source {job.source}", job.secret_values)
            place = "" if fault.expected else f"\n  at {where(error)}"
            raise Failure(clean(fault.message) + place) from None


@contextlib.asynccontextmanager
async def _plugins(checked: "Checked", config: "Config") -> AsyncIterator["JobPlugins"]:
    """The plugins of the task, as a node that starts here would run them."""
    from node.execution.loop import Turn
    from node.execution.plugin_context import Tally
    from node.execution.plugins import JobPlugins, PluginHost
    from node.execution.programs import programs_of
    from node.execution.roots import roots_of
    from node.execution.secrets import Secrets
    from node.execution.trial import trial_job
    from node.security.data_keys import secrets_cipher
    from plugins.http.session import Web
    from plugins.net import NetworkRules
    from plugins.registry import Registry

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
    try:
        yield JobPlugins(trial_job(checked.data), host)
    finally:
        await web.close()


def _show(seen: "Sample") -> None:
    print(facts({"source": seen.source, "shards": seen.shards, "would write to": ", ".join(seen.sinks)}))
    if not seen.records:
        print("\nthe source has no records for this task")
    else:
        print(f"\n{table([{'field': name, 'type': kind} for name, kind in seen.fields.items()])}")
        shown = list(seen.fields)[:WIDE]
        print(f"\n{table([{name: record.get(name) for name in shown} for record in seen.records])}")
    for reason, count in seen.left_out.items():
        print(f"left out: {count:,} {clean(reason)}")
    if seen.note:
        print(seen.note)
