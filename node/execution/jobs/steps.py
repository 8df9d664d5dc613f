"""Runs the `[[steps]]` of a task in order, after its run has published its rows, if it has any."""

import asyncio
import re
from collections.abc import Callable

from collect_node._plugin.time_zones import normalize_zone
from collect_node.plugin import Permanent, Retryable, Sink, Verifiable
from collect_node.schema.spec import StepSpec
from node.base.error_summary import OUTPUT_SEPARATOR
from node.core.protocol.jobs import JobReport, ProgressReport, StepsInput
from node.execution.host.environment import read_original_variables
from node.execution.host.plugins import JobPlugins
from node.execution.host.secrets import VARIABLE_PREFIX, mask_secrets
from node.spec.steps import build_program_table, explain_forbidden_sql, list_sql_sinks
from node.spec.streams import has_placeholder
from plugins.bridges.step import ProgramStep
from plugins.catalog.capabilities import ListsCopies, RunsSql, require_capability
from plugins.shared.open_calls import open_calls

MAX_SHOWN_OUTPUT = 850
"""Characters of a program's output in an error. The whole error has at most `failures.MAX_MESSAGE_LENGTH`."""
_COLOUR = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


class StepRunner:
    """Runs the steps of a task.

    `done` is the number of steps that have succeeded. It is the job's position, so the next attempt skips them.
    """

    def __init__(self, plugins: JobPlugins, given: StepsInput, emit: Callable[[JobReport], None]) -> None:
        self._plugins = plugins
        self._given = given
        self._emit = emit
        self.done: int = plugins.info.job.resume or 0
        self.label = ""
        """Names the current step in errors."""

    async def run_steps(self) -> bool:
        """Run the steps that remain. Returns True, or raises the error of the first step that fails."""
        job = self._plugins.info.job
        steps = self._plugins.info.spec.steps
        for step in steps[self.done :]:
            self.label = f"step {self.done + 1} ({step.program or 'sql'}) failed"
            if not self._plugins.info.spec.has_only_steps:
                self.label = f"the rows are published, but {self.label}"
            self._emit(ProgressReport(**job.report_header, position=self.done))
            try:
                async with open_calls.get():
                    if step.program is None:
                        await self._run_sql(step)
                    else:
                        await self._run_program(step)
            except TimeoutError:
                raise Retryable(_describe_timeout(step), code="timeout") from None
            self.done += 1
        return True

    async def _run_sql(self, step: StepSpec) -> None:
        plugins = self._plugins
        spec = plugins.info.spec
        table = step.database or spec.sink[list_sql_sinks(spec, plugins.info.registry)[0]]
        connection = plugins.credentials.read_connection(table)
        is_granted = connection is not None and connection.spec.allow_sql
        allowed = is_granted or plugins.process_host.policy.has_caller_rights
        if reason := explain_forbidden_sql(table, isolated=plugins.info.spec.isolated, allowed=allowed):
            raise Permanent(reason, code="permission")

        async with plugins.open_sink_table(table) as sink, asyncio.timeout(step.timeout):
            try:
                zone = await self._choose_time_zone(step, sink)
                await require_capability(sink, RunsSql).execute_sql(step.sql or "", step.timeout, zone)
            except Permanent as error:
                if error.code == "source-missing":  # a table that the step names, not the source of the task
                    error.code = "query"
                raise

    async def _choose_time_zone(self, step: StepSpec, sink: Sink) -> str:
        """Return the time zone in which a SQL step runs; "" for the server's time zone.

        It is the task's `data_timezone`, if set. Otherwise a step in a MySQL sink takes the zone of the task's table,
        because that table may keep UTC although its server has another zone.
        """
        plugins = self._plugins
        info = plugins.info
        if info.spec.data_timezone:
            return normalize_zone(info.spec.data_timezone)
        if "mysql" not in sink.options.dialect.schemes or step.database:
            return ""

        index = list_sql_sinks(info.spec, info.registry)[0]
        table = info.spec.sink[index]
        if has_placeholder(table):  # the first of its tables stands for all
            names = await require_capability(sink, ListsCopies).list_copies(info.job.key.task)
            table = table | {"table": min(names, default=table["table"])}
        async with plugins.open_sink_table(table) as copy:
            history = await require_capability(copy, Verifiable).read_history(info.job.key.task)

        time_zones = plugins.get_time_zones(index)
        zone = time_zones.choose_zones(history).to_instant
        time_zones.report_use("step")
        return zone

    async def _run_program(self, step: StepSpec) -> None:
        plugins = self._plugins
        program = ProgramStep()
        await plugins.initialize_plugin(program, build_program_table(step))

        variables = {
            "COLLECT_TASK": plugins.info.spec.name or plugins.info.job.key.task,
            "COLLECT_TENANT": plugins.info.job.tenant,
            "COLLECT_RUN": plugins.info.job.sink_run,
            "COLLECT_RECORDS": str(self._given.records),
        }
        if plugins.process_host.policy.has_caller_rights:
            own = {name: value for name, value in read_original_variables().items() if name not in step.env}
            variables = {name: value for name, value in own.items() if not name.startswith(VARIABLE_PREFIX)} | variables

        try:
            async with asyncio.timeout(step.timeout):
                await program.run_program(variables)
        except (Retryable, TimeoutError) as error:
            reason, code = (
                (str(error), error.code) if isinstance(error, Retryable) else (_describe_timeout(step), "timeout")
            )
            raise Retryable(reason + self._format_output(program.output), code=code) from None

    def _format_output(self, output: bytes) -> str:
        """Return the end of the output on one line. Mask secrets first, because the cut may go through one."""
        text = mask_secrets(_COLOUR.sub("", output.decode(errors="replace")), self._plugins.credentials.secret_values)
        text = text.replace("|", "¦")  # a bar stands for a line break
        line = " | ".join(filter(None, (" ".join(part.split()) for part in text.splitlines())))
        if not line:
            return ""
        if len(line) > MAX_SHOWN_OUTPUT:
            line = f"…{line[-MAX_SHOWN_OUTPUT:]}"
        return OUTPUT_SEPARATOR + line


def _describe_timeout(step: StepSpec) -> str:
    return f"took longer than {step.timeout:g} s; if it needs longer, raise its timeout"
