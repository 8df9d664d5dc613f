"""Chooses between the two sources of a queue: the one for plain messages, and the one that mirrors change events.

Only the messages tell which is right. So the first call tries the plain source, which stops at a change event before
anything is written. Later calls find the state of the mirror.
"""

from typing import Any

from collect_node._plugin.system import CHANGE_EVENTS_OPTION
from node.base.systems import load_systems
from plugins.catalog.registry import Registry

AT_THE_END = 0.000001
"""The `idle_timeout` with which a source of changes ends as soon as it has caught up."""


def _find_event_source(source: dict[str, Any]) -> str:
    """Return the source for the change events of this source's system; "" if it has none."""
    system = load_systems().find_by_plugin(str(source.get("plugin")))
    return system.change_events if system is not None else ""


def choose_event_source(task: dict[str, Any], registry: Registry, *, has_events: bool, follows: bool) -> None:
    """Let the task mirror change events if it `has_events`, or else look for them.

    An option that only one of the two sources has selects that source.
    """
    source = task["source"]
    name = _find_event_source(source)
    if not name or CHANGE_EVENTS_OPTION in source:  # there is no mirror, or the user has set the detection
        return

    given = source.keys() - {"plugin", "connection", "connection_url"}
    mirror_options = set(registry.get_source(name).Options.__struct_fields__)
    plain_options = set(registry.get_source(source["plugin"]).Options.__struct_fields__)
    traits = registry.find_sink_traits(task["sink"])
    is_mirror = source["plugin"] == name or has_events or given & (mirror_options - plain_options)
    can_sink_mirror = traits is not None and traits.mirrors_changes

    if is_mirror:
        source["plugin"] = name
        source.setdefault("idle_timeout", "never" if follows else AT_THE_END)
        task["mode"] = "incremental"
        if follows:  # the mirror itself keeps running
            task.pop("schedule", None)
    elif given <= mirror_options and task.get("mode") == "incremental" and can_sink_mirror:
        # The plain source then stops at a change event. That helps only if the mirror can take over. Otherwise events
        # are copied as plain messages, as when a call only shows some (`--limit`, standard output) and is a full run.
        source[CHANGE_EVENTS_OPTION] = True
