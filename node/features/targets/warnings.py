"""Merges the warnings of the targets of a shard, because thousands of them may have the same one."""

from collect_node._plugin.remedies import format_target_option
from collect_node.plurals import abbreviate_names

MAX_WARNINGS = 5
"""The different texts that a shard reports. Every replica stores them."""
MAX_NAMED_TARGETS = 5
"""If more targets need the same remedy, it is given for the whole task."""


class TargetWarnings:
    """The warnings of several targets. Two count as the same if they differ only in the `--target` of their remedy."""

    def __init__(self) -> None:
        self._targets: dict[tuple[str, ...], dict[str, None]] = {}
        """The parts of a text around that option -> the ids of its targets, in order."""
        self._unreported: dict[str, None] = {}

    def add(self, target: str, text: str) -> None:
        parts = tuple(text.split(format_target_option(target)))
        if parts in self._targets or len(self._targets) < MAX_WARNINGS:
            self._targets.setdefault(parts, {})[target] = None
        else:
            self._unreported[target] = None

    def format_lines(self) -> tuple[str, ...]:
        lines = []
        for parts, targets in self._targets.items():
            options = "".join(map(format_target_option, targets)) if len(targets) <= MAX_NAMED_TARGETS else ""
            lines.append(f"target {abbreviate_names(list(targets), limit=1)}: {options.join(parts)}")
        if self._unreported:
            lines.append(f"target {abbreviate_names(list(self._unreported))}: more warnings were left out")
        return tuple(lines)
