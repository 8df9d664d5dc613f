"""`make docs`: writes node.example.toml and the generated parts of docs/ from the code that they describe.

A page marks such a part with the comments `<!-- generated: NAME -->` and `<!-- end -->`. `NAME` is "task",
"commands", "node flags", "settings", "plugins", or a kind and a name of a plugin, such as "sink csv".
"""

import functools
import re
import sys
import tomllib
from collections.abc import Iterator, Sequence
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any
from unittest.mock import patch

from collect_node.schema.spec import TaskFile
from node.cli.app import build
from node.cli.node_flags import build_parser
from node.config.config import example_text
from node.services import SERVICES
from plugins.option_decoding import build_schema
from plugins.reference import Option, tables
from plugins.registry import PluginInfo, Registry

ROOT = Path(__file__).resolve().parent.parent
PAGES = sorted((ROOT / "docs").rglob("*.md"))
PART = re.compile(r"(<!-- generated: (?P<name>[\w -]+) -->\n).*?(<!-- end -->)", re.DOTALL)
KINDS = {"collector": "source", "sink": "sink", "transform": "transform"}
EXPLAINED = (
    r"\A.*?(?=\*\*Commands\*\*)",
    r"\n\*\*Connection\*\*:\n.*?(?=\n#|\Z)",
    r"\n\* `--output, -o CHOICE`[^\n]*",
    r"\n\*\*Parameters\*\*:\n(?=\n+#|\n*\Z)",
)
"""Parts of the generated help that docs/commands.md says once: the title, how to choose a node, the output."""


def generated(page: str) -> str:
    """The text of a page with its generated parts made anew."""
    return PART.sub(lambda part: f"{part[1]}\n{make(part['name']).strip()}\n\n{part[3]}", page)


def make(name: str) -> str:
    match name.split():
        case ["task"]:
            return "\n\n".join(_tables(build_schema(TaskFile), ""))
        case ["commands"]:
            return _commands()
        case ["node", "flags"]:
            return _node_flags()
        case ["settings"]:
            rows = [(f"`{setting.key}`", setting.about) for kind in SERVICES for setting in kind.settings]
            return _table(("key", "meaning"), sorted(rows))
        case ["plugins"]:
            return _plugins()
        case [role, plugin]:
            return _plugin(role, plugin)
    raise ValueError(f"no part of the reference is called {name!r}")


# ---- schemas


def _tables(shape: dict[str, Any], name: str) -> Iterator[str]:
    """A table of the options of `shape`, then those of the tables in it. `name`: where it stands in a task."""
    for path, meaning, options in tables(shape, name):
        if path != name:
            yield f"### `[{path}]`\n\n{meaning}"
        for option in options:
            if not option.meaning:
                raise LookupError(f"describe {option.key!r} with `about`, or in the docstring of its table")
        rows = [(f"`{option.key}`", _kind(option), *option[2:5]) for option in options]
        yield _table(("key", "type", "default", "meaning", "example"), rows) if rows else "It has no options."


def _kind(option: Option) -> str:
    return f"[table](#{option.table.replace('.', '')})" if option.table else option.type


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(map(_cell, line)) + " |" for line in lines)


def _cell(text: str) -> str:
    """A line break would end the table."""
    return re.sub(r"\s*\n\s*", " ", text)


# ---- plugins


def plugins_of(*projects: Path) -> Registry:
    """The plugins that the pyproject.toml of each folder names."""
    registry = Registry()
    for project in projects:
        groups = tomllib.loads((project / "pyproject.toml").read_text())["project"]["entry-points"]
        groups.pop("collect_node.sql_dialects", None)
        for group, points in groups.items():
            kind = group.partition(".")[2].removesuffix("s").replace("source", "collector")
            for name, target in points.items():
                registry.add(kind, name, EntryPoint(name, target, group).load())
    return registry


@functools.cache
def _infos() -> list[PluginInfo]:
    return plugins_of(ROOT).describe()


def _plugins() -> str:
    rows = [
        (
            f"[`{info.name}`]({_page(info)})",
            KINDS[info.kind],
            _words(info.modes),
            info.effect or "",
            info.description,
        )
        for info in _infos()
    ]
    return _table(("plugin", "is a", "modes", "each record", "does"), rows)


def _page(info: PluginInfo) -> str:
    """The page that has the plugin's options."""
    mark = f"<!-- generated: {KINDS[info.kind]} {info.name} -->"
    for page in PAGES:
        if mark in page.read_text():
            return page.name
    raise LookupError(f"no page in docs/plugins has the line {mark}")


def _plugin(role: str, name: str) -> str:
    info = next(info for info in _infos() if (KINDS[info.kind], info.name) == (role, name))
    modes = [f"Modes: {_words(info.modes)}."] if info.modes else []
    return "\n\n".join([*modes, *_tables(info.options, role)])


def _words(names: Sequence[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


# ---- commands


def _commands() -> str:
    """The help of every command, without the options that the page explains for all."""
    with patch.object(sys, "argv", ["collect"]):  # cyclopts shows how the program was started
        text = build([]).generate_docs()
    for pattern in EXPLAINED:
        text = re.sub(pattern, "", text, flags=re.DOTALL)
    return text


def _node_flags() -> str:
    actions = build_parser()._actions
    rows = [
        (f"`{action.option_strings[-1]} {action.metavar or ''}".rstrip() + "`", action.help or "") for action in actions
    ]
    return _table(("flag", "meaning"), rows)


def main() -> None:
    (ROOT / "node.example.toml").write_text(example_text(), encoding="utf-8")
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        if (now := generated(text)) != text:
            page.write_text(now, encoding="utf-8")
            print(f"wrote {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
