"""Refuses placeholders that nothing fills in, such as `${STAGE}` in a path. They would be taken literally."""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from node.spec.problems import SpecProblems, escape_pointer

ADDRESS_OPTIONS = frozenset({
    "path", "url", "urls", "table", "tables", "exclude", "collection", "schema", "database", "namespace",
    "sheet", "queue", "exchange", "stream", "streams", "key", "list", "download", "endpoint",
})  # fmt: skip
"""The options that name a place: a file, a server, a table or a queue."""
REQUEST_OPTIONS = frozenset({"query", "filter", "params", "headers", "body", "where", "compute"})
"""The options that are SQL, or are sent to a server. Braces are common there, so only `${NAME}` counts."""
CHECKED_OPTIONS = ADDRESS_OPTIONS | REQUEST_OPTIONS
_REQUEST_VARIABLE = re.compile(r"\$\{[A-Z][A-Z0-9_]*(:-[^{}]*)?\}")
_VARIABLE = re.compile(r"\$\{[^{}]*\}|\{\{[^{}]*\}\}")
_PLACEHOLDER = re.compile(r"\{\s*[^\W\d][\w.-]*\s*(:[^{}]*)?\}")
_SHELL_VARIABLE = re.compile(r"(?<![^/@:])\$[A-Z][A-Z0-9_]+\b|%\(\w+\)s")
_REMEDY = "write the value itself; only `collect` and the Python client fill in variables, as ${NAME} in a task file"
_DUE_REMEDY = "for the time of the run, add a format, as in {due:%Y-%m-%d}"


def check_placeholders(table: Mapping[str, Any], filled: Collection[str], pointer: str, problems: SpecProblems) -> None:
    """Report each placeholder in the options of a plugin that name a place or make up a request.

    `filled` names the options in which the plugin itself replaces `{name}`, and checks these names.
    """
    for option, placeholder in _iter_placeholders(table, filled):
        problems.add(
            f"{pointer}/{escape_pointer(option)}",
            f"has the placeholder {placeholder[:64]}, which is not filled in",
            remedy=_DUE_REMEDY if placeholder == "{due}" else _REMEDY,
        )


def _iter_placeholders(table: Mapping[str, Any], filled: Collection[str]) -> Iterator[tuple[str, str]]:
    for option, value in table.items():
        if option in REQUEST_OPTIONS:
            yield from ((option, match[0]) for match in _REQUEST_VARIABLE.finditer(str(value)))
        elif option in ADDRESS_OPTIONS:
            for text in _iter_texts(value):
                rest = text.replace(STREAM_PLACEHOLDER, "_")
                if placeholder := _find_placeholder(rest, has_templates=option in filled):
                    yield option, placeholder


def _iter_texts(value: Any) -> Iterator[str]:
    values = value if isinstance(value, list) else [value]
    return (text for text in values if isinstance(text, str))


def _find_placeholder(text: str, *, has_templates: bool) -> str:
    address = text.partition("?")[0] if "://" in text else text  # a query may have braces of its own, as in GraphQL
    match = _VARIABLE.search(text) or _SHELL_VARIABLE.search(address)
    if match is None and not has_templates:
        match = _PLACEHOLDER.search(text)
    return match[0] if match else ""
