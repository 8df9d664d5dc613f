"""Converts a task between JSON and TOML, for programs that have no TOML library, such as the web page."""

from typing import Any

import msgspec
from aiohttp import web

from node.api.request import decode_task, read_body
from node.api.response import JSON, TOML
from node.api.route import post
from node.base.problems import build_refusal
from node.spec.check import MAX_BYTES
from node.spec.connections import unbind_table
from node.spec.toml import format_task_file


class TaskText(msgspec.Struct, kw_only=True):
    """The same task as the text of a task file, and as JSON."""

    toml: str
    task: dict[str, Any]


class TaskTexts:
    tag = "tasks"

    @post("/v1/tasks/format", role="viewer", scope="shared", body=dict[str, Any], media=(JSON, TOML), destroys=False)
    async def format_task(self, request: web.Request) -> TaskText:
        """Convert a task, or a part of one, to both TOML and JSON. It is neither checked nor stored.

        The `spec` of a stored task is written as a user would write it: a single sink is a table, and a table with a
        `connection` loses the address that the node has added. Renamed options get their current names.
        """
        if len(body := await read_body(request)) > 2 * MAX_BYTES:  # a stored spec is longer than the given one
            raise build_refusal(400, "malformed", f"the body is too long: a task has at most {MAX_BYTES:,} bytes")
        task = decode_task(request, body)
        if not isinstance(task, dict):
            raise build_refusal(400, "malformed", "the body must be a table, such as a task")
        try:
            task.pop("defaults", None)  # the node chooses them again
            task = {key: _simplify_part(key, part) for key, part in task.items() if part is not None}
            return TaskText(toml=format_task_file(task), task=task)
        except (ValueError, RecursionError) as error:
            raise build_refusal(400, "malformed", f"the body cannot be written as TOML: {error}") from None


def _simplify_part(key: str, value: Any) -> Any:
    """Return the value of one key of a spec as a user would write it; see `TaskTexts.format_task`."""
    if key == "sink" and isinstance(value, list):
        sinks = [_simplify_part(key, sink) for sink in value]
        return sinks[0] if len(sinks) == 1 else sinks
    if key == "steps" and isinstance(value, list) and all(isinstance(step, dict) for step in value):
        return [{name: part for name, part in step.items() if name != "database"} for step in value]
    if key == "targets" and isinstance(value, dict):
        return {name: _simplify_part(name, part) for name, part in value.items()}
    if key not in ("source", "sink") or not isinstance(value, dict):
        return value

    table = {option: given for option, given in value.items() if given is not None}
    if "connection" in table and "connection_url" in table:
        table = unbind_table(table)
    leading = {option: table[option] for option in ("plugin", "connection") if option in table}
    return leading | table
