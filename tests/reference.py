"""`make docs`: writes node.example.toml and the generated parts of docs/ from the code that they describe.

A page marks such a part with the comments `<!-- generated: NAME -->` and `<!-- end -->`. `NAME` is "task",
"commands", "node flags", "settings", "plugins", "capabilities", "stores", "types read", "types written", or a kind and
a name of a plugin, such as "sink csv".
"""

import functools
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Sequence
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any
from unittest.mock import patch

from collect_node.plugin.capabilities import SINK_CAPABILITIES
from collect_node.schema.spec import TaskFile
from node.cli.app import build_app
from node.cli.node_flags import build_parser
from node.config.config import read_example_config
from node.services.catalog import SERVICES
from plugins.duckdb import types as duckdb_types
from plugins.files.stores.schemes import STORE_OPTIONS
from plugins.mongodb import types as mongodb_types
from plugins.mysql import types as mysql_types
from plugins.option_decoding import build_schema
from plugins.postgresql import types as postgresql_types
from plugins.reference import OptionDoc, describe_tables
from plugins.registry import PluginInfo, Registry
from plugins.sqlite import types as sqlite_types

ROOT = Path(__file__).resolve().parent.parent
PAGES = sorted((ROOT / "docs").rglob("*.md"))
PART = re.compile(r"(<!-- generated: (?P<name>[\w -]+) -->\n).*?(<!-- end -->)", re.DOTALL)
EXPLAINED = (
    r"\A.*?(?=\*\*Commands\*\*)",
    r"\n\*\*Connection\*\*:\n.*?(?=\n#|\Z)",
    r"\n\* `--output, -o CHOICE`[^\n]*",
    r"\n\*\*Parameters\*\*:\n(?=\n+#|\n*\Z)",
)
"""Parts of the generated help that docs/commands.md says once: the title, how to choose a node, the output."""
STORE_TABLES = frozenset(STORE_OPTIONS.values())
"""The tables of options that all file plugins share. docs/places.md lists them once."""


def regenerate_page(page: str) -> str:
    return PART.sub(lambda part: f"{part[1]}\n{render_part(part['name']).strip()}\n\n{part[3]}", page)


def render_part(name: str) -> str:
    match name.split():
        case ["task"]:
            return "\n\n".join(_render_option_tables(build_schema(TaskFile), ""))
        case ["commands"]:
            return _render_commands()
        case ["node", "flags"]:
            return _render_node_flags()
        case ["settings"]:
            rows = [(f"`{setting.key}`", setting.about) for kind in SERVICES for setting in kind.settings]
            return _render_table(("key", "meaning"), sorted(rows))
        case ["types", direction]:
            return _render_type_tables(reading=direction == "read")
        case ["capabilities"]:
            return _render_capabilities()
        case ["stores"]:
            return _render_store_tables()
        case ["plugins"]:
            return _render_plugin_list()
        case [role, plugin]:
            return _render_plugin(role, plugin)
    raise ValueError(f"no part of the reference is called {name!r}")


def _render_type_tables(*, reading: bool) -> str:
    """One row for each kind: the native types that are read as it, or the native type that it is written as."""
    systems = {"PostgreSQL": postgresql_types, "MySQL, MariaDB": mysql_types, "SQLite": sqlite_types}
    systems["DuckDB"] = duckdb_types
    tables = {name: module.FROM_NATIVE if reading else module.TO_NATIVE for name, module in systems.items()}
    tables["MongoDB"] = mongodb_types.FROM_NATIVE if reading else mongodb_types.TO_NATIVE

    def list_natives(table: dict[str, str], kind: str) -> list[str]:
        if reading:
            return [native for native, own in table.items() if own.partition("(")[0] == kind]
        return [table[kind]]

    rows = [
        (f"`{kind}`", *(", ".join(list_natives(table, kind)) for table in tables.values()))
        for kind in postgresql_types.TO_NATIVE
    ]
    return _render_table(("type", *tables), [row for row in rows if any(row[1:])])


# ---- schemas


def _render_option_tables(shape: dict[str, Any], name: str) -> Iterator[str]:
    """A table of the options of `shape`, then those of the tables in it. `name`: where it stands in a task."""
    for path, meaning, options in describe_tables(shape, name):
        if path.partition(".")[2] in STORE_TABLES:
            continue
        if path != name:
            yield f"### `[{'[steps]' if path == 'steps' else path}]`\n\n{meaning}"
        yield _render_options(options)


def _render_store_tables() -> str:
    shape = next(info.options for info in _describe_plugins() if (info.kind, info.name) == ("source", "csv"))
    tables = (table for table in describe_tables(shape, "") if table.path in STORE_TABLES)
    return "\n\n".join(f"### `{path}`\n\n{meaning}\n\n{_render_options(options)}" for path, meaning, options in tables)


def _render_options(options: Sequence[OptionDoc]) -> str:
    for option in options:
        if not option.meaning:
            raise LookupError(f"describe {option.key!r} with `about`, or in the docstring of its table")
    rows = [(f"`{option.key}`", _format_type(option), *option[2:5]) for option in options]
    return _render_table(("key", "type", "default", "meaning", "example"), rows) if rows else "It has no options."


def _format_type(option: OptionDoc) -> str:
    if option.table and option.key in STORE_TABLES:
        return f"[table](../places.md#{option.key})"
    return f"[table](#{option.table.replace('.', '')})" if option.table else option.type


def _render_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(map(_format_cell, line)) + " |" for line in lines)


def _format_cell(text: str) -> str:
    """A line break would end the table."""
    return re.sub(r"\s*\n\s*", " ", text)


# ---- plugins


def load_project_plugins(*projects: Path) -> Registry:
    """The plugins that the pyproject.toml of each folder names."""
    registry = Registry()
    for project in projects:
        groups = tomllib.loads((project / "pyproject.toml").read_text())["project"]["entry-points"]
        groups.pop("collect_node.sql_dialects", None)
        groups.pop("collect_node.systems", None)
        for group, points in groups.items():
            kind = group.partition(".")[2].removesuffix("s")
            for name, target in points.items():
                registry.add(kind, name, EntryPoint(name, target, group).load())
    return registry


@functools.cache
def _describe_plugins() -> list[PluginInfo]:
    return load_project_plugins(ROOT).describe_all()


def _render_plugin_list() -> str:
    rows = [
        (
            f"[`{info.name}`]({_find_plugin_page(info)})",
            info.kind,
            _format_names(info.modes),
            info.effect or "",
            info.description,
        )
        for info in _describe_plugins()
    ]
    return _render_table(("plugin", "is a", "modes", "each record", "does"), rows)


def _render_capabilities() -> str:
    registry = load_project_plugins(ROOT)
    sinks = {name: registry.get_sink_traits({"plugin": name}) for name in registry.list_names("sink")}
    rows = [
        (
            f"`{capability.__name__}`",
            str(capability.__doc__).partition("\n")[0],
            _format_names([name for name, traits in sinks.items() if traits.has(capability)]),
        )
        for capability in SINK_CAPABILITIES
    ]
    return _render_table(("capability", "what it allows", "sinks"), rows)


def _find_plugin_page(info: PluginInfo) -> str:
    """The page that has the plugin's options, relative to docs/plugins."""
    mark = f"<!-- generated: {info.kind} {info.name} -->"
    for page in PAGES:
        if mark in page.read_text():
            return os.path.relpath(page, ROOT / "docs" / "plugins")
    raise LookupError(f"no page in docs/plugins has the line {mark}")


def _render_plugin(role: str, name: str) -> str:
    info = next(info for info in _describe_plugins() if (info.kind, info.name) == (role, name))
    modes = [f"Modes: {_format_names(info.modes)}."] if info.modes else []
    return "\n\n".join([*modes, *_render_option_tables(info.options, role)])


def _format_names(names: Sequence[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


# ---- commands


def _render_commands() -> str:
    """The help of every command, without the options that the page explains for all."""
    with patch.object(sys, "argv", ["collect"]):  # cyclopts shows how the program was started
        text = build_app([]).generate_docs()
    for pattern in EXPLAINED:
        text = re.sub(pattern, "", text, flags=re.DOTALL)
    return text


def _render_node_flags() -> str:
    actions = build_parser()._actions
    rows = [
        (f"`{action.option_strings[-1]} {action.metavar or ''}".rstrip() + "`", action.help or "") for action in actions
    ]
    return _render_table(("flag", "meaning"), rows)


def main() -> None:
    (ROOT / "node.example.toml").write_text(read_example_config(), encoding="utf-8")
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        if (now := regenerate_page(text)) != text:
            page.write_text(now, encoding="utf-8")
            print(f"wrote {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
