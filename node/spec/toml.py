"""Converts a task between TOML and the JSON types that a task is made of."""

import codecs
import re
import tomllib
from collections.abc import Iterator
from typing import Any

import msgspec

from collect_node._data.nesting import MAX_TASK_DEPTH
from collect_node.client.task_files import to_json_types
from node.spec.check import MAX_BYTES

_KEY_PART = rb"""(?:[\w-]++|"(?>[^"\\\n]|\\.)*+"|'[^'\n]*+')"""
_DEEP_KEY = re.compile(rb"(?:^|[{,])[ \t\[]*+(?:%b[ \t]*+\.[ \t]*+){%d}" % (_KEY_PART, MAX_TASK_DEPTH), re.MULTILINE)
"""A key such as `a.b.c` with too many parts. The parser needs quadratic time and memory for it."""


def parse_toml(text: bytes) -> Any:
    """Decode TOML from outside. Raises ValueError with the reason, whatever the bytes are."""
    text = text.removeprefix(codecs.BOM_UTF8)
    if len(text) > MAX_BYTES:
        raise ValueError(f"too long: a task has at most {MAX_BYTES:,} bytes")
    if _DEEP_KEY.search(text):
        raise ValueError(f"nested too deeply: a key has at most {MAX_TASK_DEPTH} parts")
    try:
        return to_json_types(tomllib.loads(text.decode()))
    except UnicodeDecodeError as error:
        reason = f"byte {error.start} is not UTF-8"
    except RecursionError:
        reason = "nested too deeply"
    except tomllib.TOMLDecodeError as error:
        reason = str(error)
    raise ValueError(f"not TOML: {reason}") from None


def format_task_file(task: dict[str, Any]) -> str:
    """Write a task as TOML. Raises ValueError if it contains null."""
    sections = {name: value for name, value in task.items() if isinstance(value, dict) or _is_list_of_tables(value)}
    lines = list(_format_pairs({key: value for key, value in task.items() if key not in sections}))
    for name, value in sections.items():
        key = _format_key(name)
        if isinstance(value, list):
            tables = [(f"[[{key}]]", table) for table in value]
        elif _is_list_of_tables(list(value.values())):
            tables = [(f"[{key}.{_format_key(inner)}]", table) for inner, table in value.items()]
        else:
            tables = [(f"[{key}]", value)]
        for header, table in tables:
            lines += ["", header, *_format_pairs(table)]
    return "\n".join(lines).lstrip("\n") + "\n"


def _is_list_of_tables(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def _format_pairs(table: dict[str, Any]) -> Iterator[str]:
    return (f"{_format_key(key)} = {_format_value(value)}" for key, value in table.items())


def _format_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _format_value(key)


def _format_value(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(_format_pairs(value)) + " }"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]"
    if value is None:
        raise ValueError("a task file cannot hold the value null")
    return msgspec.json.encode(value).decode().replace("\x7f", "\\u007f")
