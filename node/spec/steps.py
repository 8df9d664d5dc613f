"""Checks the `[[steps]]` of a task: that each is complete, and that the task may run it."""

import msgspec

from collect_node.schema.spec import PluginTable, StepSpec, TaskSpec
from node.spec.connections import make_connection_key
from node.spec.model import SpecContext, split_path
from node.spec.plugins import PluginChecker, escapes_root
from node.spec.problems import SpecProblems
from plugins.catalog.capabilities import RunsSql
from plugins.catalog.registry import PluginRegistry

MAX_TIMEOUT = 86_400
"""The longest timeout of a step, in seconds."""
_ROW_KEYS = (
    "sink", "mode", "incremental", "range", "limit", "transform", "limits", "errors", "streams", "combine_streams",
    "diff", "sites", "targets",
)  # fmt: skip
_ROW_EXPECTATIONS = ("records", "max_records", "consumed", "hold_deletes_percent", "dismiss")
"""The keys of a task, and of its `expect`, that concern only the rows that it copies."""
_UNUSED_TABLE = "steps"
"""The table name for the sink that runs the SQL of a step. The sink requires one, but does not touch that table."""


def list_sql_sinks(spec: TaskSpec, registry: PluginRegistry) -> list[int]:
    """List the indices of the sinks that can run SQL."""
    return [index for index, table in enumerate(spec.sink) if registry.get_sink_traits(table).has(RunsSql)]


def build_program_table(step: StepSpec) -> PluginTable:
    """Return a step that runs a program as a plugin table, with the options of the plugin `ProgramStep`."""
    return {"plugin": "step", "program": step.program, "args": step.args, "env": step.env, "timeout": step.timeout}


def explain_forbidden_sql(table: PluginTable, *, isolated: bool, allowed: bool) -> str:
    """Say why a step may not run SQL in this sink, or return "". `allowed` is the `allow_sql` of its connection."""
    embedded = bool(table.get("path")) or str(table.get("url")).lower().startswith(("duckdb:", "sqlite:"))
    if embedded and isolated:
        return "an isolated tenant cannot run SQL steps in an embedded database"
    if allowed or (embedded and "connection" not in table):
        return ""
    if name := table.get("connection"):
        remedy = f"an admin allows them with `collect connections add {name} URL --allow-sql`"
        return f"the connection {name} does not allow SQL steps; {remedy}"
    remedy = 'add one with `collect connections add NAME URL --allow-sql`, and write connection = "NAME" in the sink'
    return f"SQL steps need a connection on which an admin has allowed them; {remedy}"


def check_task_of_steps(spec: TaskSpec, context: SpecContext, problems: SpecProblems) -> None:
    """Check a task without a source: it needs `[[steps]]`, must run on a node, and may set no options for rows.

    `check_steps` checks the steps themselves.
    """
    if context.runs_here:
        problems.add("/source", "a task of steps alone has no rows to read", remedy="run it with `collect submit`")
    if not spec.steps and not problems.has_error_at("/steps"):
        problems.add("/steps", "a task without a source needs steps", remedy="add [[steps]], or [source] and [sink]")

    default = TaskSpec()
    unused = [key for key in _ROW_KEYS if getattr(spec, key) != getattr(default, key)]
    unused += [
        f"expect/{key}" for key in _ROW_EXPECTATIONS if getattr(spec.expect, key) != getattr(default.expect, key)
    ]
    for key in unused:
        problems.add(
            f"/{key}", "has no effect in a task of steps alone", remedy="remove it, or add [source] and [sink]"
        )


def check_steps(spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems) -> None:
    """Check each of a task's `[[steps]]`. Call it after the sinks were checked.

    In a task without a source, it also sets the `database` of each SQL step from the step's connection.
    """
    for index, step in enumerate(spec.steps):
        pointer = f"/steps/{index}"
        if step.sink is not None:
            problems.add(f"{pointer}/sink", "has no meaning without 'sinks'", value=step.sink, remedy="remove it")
        if step.connection is not None and not (spec.has_only_steps and step.sql is not None):
            remedy = "remove it, or move the SQL into a task without [source] and [sink] that runs `after` this one"
            problems.add(f"{pointer}/connection", "is only for SQL in a task of steps alone", remedy=remedy)
        if step.database is not None and step.connection is None:
            problems.add(f"{pointer}/database", "is set by the node", remedy='write connection = "NAME" instead')
        if step.timeout > MAX_TIMEOUT:
            problems.add(f"{pointer}/timeout", "is too long", value=step.timeout, allowed="at most 24h")
        if (step.sql is None) == (step.program is None):
            problems.add(pointer, "a step needs either 'sql' or 'program'", remedy="write one of them in each step")
        elif step.program is not None:
            from plugins.bridges.step import ProgramStep  # few tasks run programs, and a copy starts faster without it

            plugins.check_program_table(ProgramStep, build_program_table(step), pointer, problems)
        elif step.args or step.env:
            problems.add(pointer, "'args' and 'env' have no effect on SQL", remedy="remove them")
        elif not (step.sql or "").strip() or "\0" in (step.sql or ""):
            problems.add(f"{pointer}/sql", "is empty or has a null character", remedy="write SQL statements")
        elif spec.has_only_steps:
            database = _bind_database(spec, step, plugins, pointer, problems)
            spec.steps[index] = msgspec.structs.replace(step, database=database)
        elif not problems.has_error_at("/sink"):
            _check_sql_sink(spec, plugins, f"{pointer}/sql", problems)


def _bind_database(
    spec: TaskSpec, step: StepSpec, plugins: PluginChecker, pointer: str, problems: SpecProblems
) -> PluginTable | None:
    """Return the connection of an SQL step as the table of a sink, or None if the step names none.

    Reports an error if the connection is missing, or if the step may not run SQL there.
    """
    if step.connection is None:
        remedy = 'add connection = "NAME"; an admin adds one with `collect connections add NAME URL --allow-sql`'
        problems.add(f"{pointer}/connection", "SQL needs a connection in a task without a sink", remedy=remedy)
        return None

    table: PluginTable = {"connection": step.connection, "table": _UNUSED_TABLE}
    plugins.bind_connection("sink", table, spec.tenant, pointer, problems)
    if (path := table.get("path")) and escapes_root(split_path(path)[1]):
        problems.add(
            f"{pointer}/connection",
            f"the file of the connection {step.connection} lies outside its root",
            value=path,
            remedy="add the connection again, with a path that is relative to a root",
        )
    if not problems.has_error_at(pointer):
        _check_sql_permission(spec, table, plugins, f"{pointer}/connection", problems)
    return table


def _check_sql_sink(spec: TaskSpec, plugins: PluginChecker, pointer: str, problems: SpecProblems) -> None:
    sinks = list_sql_sinks(spec, plugins.registry)
    if len(sinks) != 1:
        problems.add(
            pointer,
            f"needs exactly one SQL sink, and the task has {len(sinks)}",
            remedy='use a program instead; or write [sinks.NAME] for each sink, and sink = "NAME" in the step',
        )
        return
    _check_sql_permission(spec, spec.sink[sinks[0]], plugins, pointer, problems)


def _check_sql_permission(
    spec: TaskSpec, table: PluginTable, plugins: PluginChecker, pointer: str, problems: SpecProblems
) -> None:
    name = table.get("connection")
    info = plugins.context.connections.get(make_connection_key(spec.tenant, name)) if name else None
    allowed = plugins.context.policy.has_caller_rights or (info is not None and info.allow_sql)
    if reason := explain_forbidden_sql(table, isolated=spec.isolated, allowed=allowed):
        problems.add(pointer, reason)
