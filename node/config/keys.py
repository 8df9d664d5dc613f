"""Reads the declarations of the keys of node.toml, and writes the example file from them.

A key is a field `Annotated[type, about(description), parser]` of a section's struct. A `Flag` may follow the parser.
"""

import json
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, get_args

import msgspec

from node.config.values import Address, Parser

UNITS = {"duration": {"d": 86_400, "m": 60}, "size": {"GiB": 1 << 30}}
"""For the `title` of a key's `about`: the units in which the example shows its default."""


class Flag(NamedTuple):
    """A flag of `collect-node` that sets a key. Without a `metavar`, it takes no value and inverts the default."""

    name: str
    metavar: str = ""
    repeatable: bool = False


class ConfigKey(NamedTuple):
    """The declaration of one key."""

    default: Any
    about: msgspec.Meta
    parse: Parser
    flag: Flag | None = None

    def format_default(self) -> str:
        """Write the default as a TOML value."""
        for unit, factor in UNITS.get(self.about.title or "", {}).items():
            if self.default % factor == 0:
                return f'"{self.default // factor:.0f}{unit}"'
        if self.default is None:
            return '""'
        return json.dumps(str(self.default) if isinstance(self.default, Path | Address) else self.default)


def list_keys(section: type[msgspec.Struct]) -> dict[str, ConfigKey]:
    """Return the keys of a section by name. A field without a description and a parser is not a key."""
    keys = {}
    for field in msgspec.structs.fields(section):
        if metadata := get_args(field.type)[1:]:
            default = field.default_factory() if callable(field.default_factory) else field.default
            keys[field.name] = ConfigKey(default, *metadata)
    return keys


def format_section(name: str, section: type[msgspec.Struct]) -> Iterator[str]:
    """Yield the paragraphs of the example file for one section.

    A key shows its default. If its `about` has an example, it shows that in a comment instead. Optional sections,
    which have a dot in their name, are commented out as a whole.
    """
    prefix = "# " if "." in name else ""
    yield f"{_format_comment(section.__doc__)}\n{prefix}[{name.replace('*', 'default')}]"
    for key_name, key in list_keys(section).items():
        match key.about.examples:
            case [dict(table)]:
                lines = [f"[{name}.{key_name}]", *(f"# {k} = {json.dumps(v)}" for k, v in table.items())]
            case [example]:
                lines = [f"# {key_name} = {json.dumps(example)}"]
            case _:
                lines = [f"{prefix}{key_name} = {key.format_default()}"]
        yield "\n".join([_format_comment(key.about.description), *lines])


def _format_comment(text: str | None) -> str:
    words = " ".join((text or "").split())
    return textwrap.fill(words, 120, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
