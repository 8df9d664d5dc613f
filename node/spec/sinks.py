"""Splits a task with `sinks` into one task for each of them, named NAME.SINK.

So each sink has its own position, retries and dead letters, and continues while another one is down. The price is that
each reads the source separately. A task with a list of sinks reads it once, but its run needs all of them.
"""

from typing import Any

from collect_node.schema.spec import MAX_SINKS
from node.spec.problems import Problems, escape


def split_sinks(table: Any) -> dict[str, Any]:
    """The tasks that a task file stands for, each under the JSON pointer of its sink. Raises InvalidSpec."""
    if not isinstance(table, dict) or "sinks" not in table:
        return {"/sink": table}
    problems = Problems()
    name, sinks = table.get("name"), table["sinks"]
    if not isinstance(name, str):
        problems.add("/name", "a task with 'sinks' needs a name", value=name, remedy='add name = "..."')
    if "sink" in table:
        problems.add("/sink", "a task has either 'sink' or 'sinks'", remedy="remove one of them")
    if not isinstance(sinks, dict) or not 1 <= len(sinks) <= MAX_SINKS:
        problems.add(
            "/sinks", f"must hold 1 to {MAX_SINKS} tables", remedy="add [sinks.NAME] with its plugin"
        )
    problems.raise_any()
    common = {key: value for key, value in table.items() if key != "sinks"}
    return {
        f"/sinks/{escape(sink)}": {**common, "name": f"{name}.{sink}", "sink": options}
        for sink, options in sinks.items()
    }
