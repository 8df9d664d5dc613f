"""Recognises tasks of one shape: they differ only in the options of their source.

Most tasks of a bulk submit have one shape. The results of checking the first one hold for the others.
"""

from typing import Any

import msgspec

from collect_node.plugin.options import converter
from collect_node.schema.spec import PluginTable

_sections = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_table = msgspec.json.Decoder(PluginTable).decode


class Shape:
    """`text`: a valid task as JSON. `collector`: the class of its source."""

    def __init__(self, text: bytes, collector: type[Any]) -> None:
        self._rest = _sections(text)  # compared as text, because Python treats 1, 1.0 and true as equal
        self._plugin = _table(self._rest.pop("source"))["plugin"]
        self._convert = converter(collector.Options)

    def source_of(self, text: bytes) -> tuple[PluginTable, Any] | None:
        """The source of a task, as a table and as the plugin's options. Secrets in them are names.

        None if the task has another shape, or any error.
        """
        try:
            rest = _sections(text)
            source = _table(rest.pop("source"))
            given = {**source}
            if given.pop("plugin") != self._plugin or rest != self._rest:
                return None
            return source, self._convert(given)
        except Exception:  # noqa: BLE001 -- the full check meets the same error, and explains it
            return None
