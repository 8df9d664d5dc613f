"""Stands for a sink of the main mesh in the task of a site.

How a run is planned depends on what its sink can do, and a site may not even have that plugin. So the name of the
stand-in lists those traits, as in "upstream:append+upsert+mirrors_changes". No package registers it. The records go to
`node.remote.buffer_sink`, which takes them only from the tasks that the main mesh has assigned.
"""

import functools

from collect_node.plugin import PluginOptions, Sink

BUFFER_PREFIX = "upstream:"
MODES = frozenset({"append", "replace", "upsert"})
FLAGS = ("mirrors_changes", "stages_runs", "typed", "upserts_by_default")
"""Attributes of `Sink`, in the order in which `describe_sink` reads them."""
FLUSHES, DELETES, WRITES_FILES = "flushes", "deletes", "writes_files"
"""The sink overrides `Sink.flush`; its option `on_delete` removes or marks rows; it has `Sink.locate_output`."""
ALL_FLAGS = (*FLAGS, FLUSHES, DELETES, WRITES_FILES)


class UpstreamOptions(PluginOptions, kw_only=True):
    """The fields of the `Assignment`. The task starts over if one of them changes."""

    task: str
    created_ms: int
    generation: int = 0


class UpstreamSink(Sink[UpstreamOptions]):
    """A sink of the main mesh."""

    separates_streams = routes_changes = True


async def _skip_flush(*_: object) -> None:
    """Do nothing: the class only shows that the method exists."""


def parse_traits(name: str) -> set[str]:
    """Return the traits that the name of a stand-in lists. Any other plugin has none."""
    return set(name.removeprefix(BUFFER_PREFIX).split("+")) if name.startswith(BUFFER_PREFIX) else set()


@functools.lru_cache(maxsize=64)
def build_buffer_class(name: str) -> type[Sink]:
    """Return the class with the traits that the name lists. It is never instantiated."""
    traits = parse_traits(name)
    members = {"modes": MODES & traits, **{flag: flag in traits for flag in FLAGS}}
    return type(UpstreamSink.__name__, (UpstreamSink,), members | ({"flush": _skip_flush} if FLUSHES in traits else {}))
