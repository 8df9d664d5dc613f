"""Reads a file of secrets. Its errors name lines, and never repeat their text."""

import re

from node.commands.terminal.failures import UsageError
from node.commands.terminal.spec_files import read_input

_LINE = re.compile(r"(?:export +)?(?P<name>\w[\w.-]{0,63})[ \t]*=[ \t]*+(?P<value>(?!=*$).*)", re.ASCII)
"""A line that ends with its first = may be a token in Base64, which must not become a name."""
_VALUE = re.compile(r"""'(?P<single>[^']+)'|"(?P<double>[^"\\]+)"|(?P<bare>[^'"\s](?:(?!\s#).)*)""")
"""Programs differ in how they read escapes, and a comment after a value. So neither is accepted."""


def read_secret_file(file: str) -> dict[str, str]:
    """Return the values by name. Raises UsageError. A line is NAME=VALUE, a comment, or empty."""
    values: dict[str, str] = {}
    for number, text in enumerate(read_input(file).split("\n"), 1):
        if not (text := text.strip()) or text.startswith("#"):
            continue
        place = f"{file}, line {number}"
        if (line := _LINE.fullmatch(text)) is None:
            raise UsageError(f"{place}: write NAME=VALUE, with a name of letters, digits and _ . -")
        if (value := _VALUE.fullmatch(line["value"])) is None:
            raise UsageError(f"{place}: the value is unclear; put it in single quotes, with nothing after it")
        if line["name"] in values:
            raise UsageError(f"{place}: an earlier line has the same name; remove one of them")
        values[line["name"]] = value["single"] or value["double"] or value["bare"]
    if not values:
        raise UsageError(f"{file} has no secrets; write a line NAME=VALUE for each")
    return values
