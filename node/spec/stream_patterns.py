"""Finds the tables of `[streams]` that apply to a stream."""

import re

from collect_node.schema.spec import StreamSpec, TaskSpec
from plugins.shared.tables.names import list_matching_patterns

_WILDCARDS = re.compile(r"[*?]|\[.+?\]")


def is_stream_pattern(pattern: str) -> bool:
    return bool(_WILDCARDS.search(pattern))


def list_stream_rules(spec: TaskSpec, name: str) -> list[StreamSpec]:
    """Return the tables of `[streams]` that match a stream, the most specific one last."""
    patterns = list_matching_patterns(spec.streams, name) if name and spec.streams else []
    ordered = sorted(patterns, key=lambda pattern: (pattern == name, len(_WILDCARDS.sub("", pattern)), pattern))
    return [spec.streams[pattern] for pattern in ordered]
