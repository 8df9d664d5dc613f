"""`make docs`: writes node.example.toml and the generated parts of docs/ from the code that they describe.

A page marks such a part with the comments `<!-- generated: NAME -->` and `<!-- end -->`. `NAME` is "task",
"commands", "node flags", "settings", "plugins", "capabilities", "stores", "types read", "types written",
"source files", "sink files", "maturity service", "maturity platform", or the kind and name of a plugin: "sink csv".
The parts "operations", "metrics", "problem codes" and "run codes" have their generators in `tests.tools.references`.

Options that several plugins or commands share are printed once, and the others link to that place.
"""

import functools
import os
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import EntryPoint
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from collect_node._plugin.capabilities import SINK_CAPABILITIES
from collect_node.schema.spec import TaskFile
from node.commands.cli.app import build_app
from node.commands.cli.node_flags import build_parser
from node.config.config import read_example_config
from node.services.catalog import SERVICES
from plugins.catalog.maturity import ENVIRONMENTS
from plugins.catalog.registry import PluginInfo, Registry
from plugins.duckdb import types as duckdb_types
from plugins.files.stores.schemes import STORE_OPTIONS
from plugins.mongodb import types as mongodb_types
from plugins.mysql import types as mysql_types
from plugins.postgresql import types as postgresql_types
from plugins.shared.options.decoding import build_schema
from plugins.shared.options.reference import OptionDoc, TableDoc, describe_tables
from plugins.sqlite import types as sqlite_types
from tests.tools.references.errors import render_problem_codes, render_run_codes
from tests.tools.references.http_api import render_operations
from tests.tools.references.markdown import format_names, render_table
from tests.tools.references.metrics import render_metrics

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
PART = re.compile(r"(<!-- generated: (?P<name>[\w -]+) -->\n).*?(<!-- end -->)", re.DOTALL)
EXPLAINED = (
    r"\A.*?(?=\*\*Commands\*\*)",
    r"\n\*\*Connection\*\*:\n.*?(?=\n#|\Z)",
    r"```console\n[a-z -]+(COMMAND )?\[OPTIONS\]( \[ARGS\])?\n```\n",
    r"\n\* `--output, -o CHOICE`[^\n]*",
    r"\n\* `ID(, --id)?`: (The task: its id|Tasks, each by id)[^\n]*",
    r"(?<=\n)\*\*Commands\*\*:\n\n(\* [^\n]*\n)+",
    r"\*\*(Arguments|Parameters)\*\*:\n",
    r"\s+For example:(?=\n)",
    r"\* `--yes, -y`: Do not ask for confirmation\.\n",
    r"\* `--tenant STR`: The tenant (of a task that is given by name|that owns the connection)\.\n",
    r"\* `--(data-dir|config) PATH`: The [^\n]* of the node\. Implies --local\.\n",
    r"\* `--local`: (Use your own file of connections|Work on this host only)[^\n]*\n",
    r"(?<=## collect sites\n\n).*?(?=### )",  # it is the help of `collect sites list`
    r' \*\[default: ""\]\*',
)
"""Parts of the help that the page of commands says once, such as how to choose a node, or that its layout shows."""
TASK_FILTER = re.compile(r"^\* `--[^`]+`: (?:Tasks\b.*|All tasks\.)\n", re.MULTILINE)
"""The help of an option that selects tasks. docs/reference/commands.md lists those that several commands share once."""
USAGE = re.compile(r"```console\ncollect(?: [a-z][a-z-]*)+ (?P<arguments>[^\n]*)\n```\n\n")
"""The usage line of a command."""
STORE_TABLES = frozenset(STORE_OPTIONS.values())
"""The tables of options that all file plugins share. docs/plugins/places.md lists them once."""
FILE_PLUGINS = {
    "source": ("csv", "avro", "excel", "json", "jsonl", "lines", "parquet", "xml"),
    "sink": ("csv", "jsonl", "parquet"),
}
"""The parts "source files" and "sink files" have the options that all of these have."""
MIN_SHARED_OPTIONS = 4
"""Fewer options are repeated, because that is easier to read than a link. The relatives of a home always link."""


class Home(NamedTuple):
    """A table of options to which other plugins link.

    Attributes:
        part: The name of the generated part that has the table.
        path: The place of the table in a task file.
        title: The text of a link to the table.
        link: The target of that link, relative to docs/.
        relatives: The parts about the same or a similar system. They link to the table for any option that they share.
    """

    part: str
    path: str
    title: str
    link: str
    relatives: tuple[str, ...] = ()


HOMES = (
    Home("source files", "source", "all file sources", "plugins/files.md#reading-files"),
    Home("sink files", "sink", "all file sinks", "plugins/files.md#writing-files"),
    Home("source sql", "source", "the source `sql`", "plugins/sql.md#source", ("source mongodb",)),
    Home("sink sql", "sink", "the sink `sql`", "plugins/sql-sink.md#options", ("sink mongodb",)),
    Home("source postgresql-changes", "source", "`postgresql-changes`", "plugins/postgresql-changes.md#options"),
    Home("source http", "source", "the source `http`", "plugins/http.md#source"),
    Home("source http", "source.auth", "`auth`", "plugins/http.md#sourceauth"),
    Home("source http", "source.response_actions", "`response_actions`", "plugins/http.md#sourceresponse_actions"),
    Home("sink delta", "sink", "the sink `delta`", "plugins/delta.md#sink", ("source delta", "source iceberg")),
    Home("source iceberg", "source.catalog", "`catalog`", "plugins/iceberg.md#sourcecatalog"),
    Home("source kafka", "source", "the source `kafka`", "plugins/kafka.md#options", ("sink kafka",)),
    Home(
        "source singer",
        "source",
        "the source `singer`",
        "plugins/programs.md#singer-taps",
        ("source exec", "sink exec"),
    ),
    Home(
        "source mongodb",
        "source",
        "the source `mongodb`",
        "plugins/mongodb.md#source",
        ("sink mongodb", "source mongodb-changes"),
    ),
    Home(
        "source redis-stream",
        "source",
        "the source `redis-stream`",
        "plugins/redis.md#streams",
        ("source redis-list", "source redis", "sink redis"),
    ),
    Home("source rabbitmq", "source", "the source `rabbitmq`", "plugins/rabbitmq.md#source", ("sink rabbitmq",)),
    Home("sink clickhouse", "sink", "the sink `clickhouse`", "plugins/clickhouse.md#sink", ("source clickhouse",)),
    Home(
        "source sqlalchemy", "source", "the source `sqlalchemy`", "plugins/sqlalchemy.md#source", ("sink sqlalchemy",)
    ),
    Home("source crawl", "source", "the source `crawl`", "plugins/web.md#crawl", ("source crawl",)),
    Home(
        "transform python",
        "transform",
        "the transform `python`",
        "plugins/python.md#the-python-transform",
        ("source python",),
    ),
)
"""One of these links only to those before it, so that links never form a cycle."""
GENERATORS = {
    "operations": render_operations,
    "metrics": render_metrics,
    "problem codes": render_problem_codes,
    "run codes": render_run_codes,
}


def regenerate_page(page: str) -> str:
    return PART.sub(lambda part: f"{part[1]}\n{render_part(part['name']).strip()}\n\n{part[3]}", page)


def render_part(name: str) -> str:
    if name in GENERATORS:
        return GENERATORS[name]()
    match name.split():
        case ["task"]:
            keys, *sections = describe_tables(build_schema(TaskFile), "")
            keys = keys._replace(options=[_summarize_section(option) for option in keys.options])
            return _render_option_tables(name, [keys, *sections])
        case ["commands"]:
            return _render_commands()
        case ["node", "flags"]:
            return _render_node_flags()
        case ["settings"]:
            rows = [(f"`{setting.key}`", setting.about) for kind in SERVICES for setting in kind.settings]
            return render_table(("key", "meaning"), sorted(rows))
        case ["types", direction]:
            return _render_type_tables(reading=direction == "read")
        case ["capabilities"]:
            return _render_capabilities()
        case ["stores"]:
            return _render_store_tables()
        case ["plugins"]:
            return _render_plugin_list()
        case ["maturity", kind]:
            marks = [(f"`{key}`", *mark) for key, mark in ENVIRONMENTS[kind].items()]
            return render_table((kind, "maturity", "tested"), marks)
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
    return render_table(("type", *tables), [row for row in rows if any(row[1:])])


# ---- schemas


def _render_option_tables(part: str, tables: Sequence[TableDoc]) -> str:
    """The first table of options, and then each nested one that is not printed elsewhere."""
    page = _find_page(part)
    links = {table.path: link for table in tables[1:] if (link := _find_equal_table(part, table))}
    types = {path: f"[table]({_relate_link(link, page)})" for path, link in links.items()}
    blocks = []
    for table in tables:
        if any(f"{table.path}.".startswith(f"{path}.") for path in links):
            continue
        if table is not tables[0]:
            blocks.append(f"### `[{'[steps]' if table.path == 'steps' else table.path}]`\n\n{table.meaning}")
        blocks.extend(_render_own_options(part, table, types))
    return "\n\n".join(blocks)


def _summarize_section(option: OptionDoc) -> OptionDoc:
    """Keep only the first sentence about a section of a task file. The whole text is printed under its heading."""
    if not option.table or option.table == "steps":  # the heading of `steps` describes a single step
        return option
    return option._replace(meaning=re.split(r"(?<=\.)\s", option.meaning)[0])


def _render_own_options(part: str, table: TableDoc, types: Mapping[str, str]) -> Iterator[str]:
    """The options that no home has, and links for the others."""
    own = list(table.options)
    links: list[tuple[Home, list[OptionDoc]]] = []
    while found := _choose_home(part, table, own):
        links.append(found)
        own = [option for option in own if option not in found[1]]

    if own or not links:
        yield _render_options(own, types)
    for home, shared in links:
        yield _render_shared_options(part, home, shared)


def _choose_home(part: str, table: TableDoc, options: Sequence[OptionDoc]) -> tuple[Home, list[OptionDoc]] | None:
    """The home that has most of `options`, and those options. None if no home has enough of them for a link."""
    candidates = []
    for home in _list_homes(part, table):
        shared = _select_shared(options, _describe_home(home))
        if len(shared) >= (1 if part in home.relatives else MIN_SHARED_OPTIONS):
            candidates.append((home, shared))
    return max(candidates, key=lambda candidate: len(candidate[1]), default=None)


def _render_shared_options(part: str, home: Home, shared: Sequence[OptionDoc]) -> str:
    """A sentence that links to `home`. It lists the shared options, unless they are all that the home has."""
    link = f"[{home.title}]({_relate_link(home.link, _find_page(part))})"
    if len(shared) == len(_describe_home(home)):
        required = [f"`{option.key}` is required." for option in shared if option.default == "required"]
        return " ".join([f"All options of {link} apply.", *required])
    keys = ", ".join(f"`{option.key}`" + " (required)" * (option.default == "required") for option in shared)
    return f"Options shared with {link}: {keys}."


def _find_equal_table(part: str, table: TableDoc) -> str:
    """The link to the place that has exactly these options, relative to docs/. Empty if there is none."""
    if (key := table.path.rpartition(".")[2]) in STORE_TABLES:
        return f"plugins/places.md#{key}"
    for home in _list_homes(part, table):
        options = _describe_home(home)
        if len(options) == len(table.options) == len(_select_shared(table.options, options)):
            return home.link
    return ""


def _list_homes(part: str, table: TableDoc) -> list[Home]:
    return list(takewhile(lambda home: (home.part, home.path) != (part, table.path), HOMES))


def _describe_home(home: Home) -> list[OptionDoc]:
    return next(table.options for table in _describe_plugin_tables(*home.part.split()) if table.path == home.path)


def _select_shared(options: Sequence[OptionDoc], others: Sequence[OptionDoc]) -> list[OptionDoc]:
    """The `options` that `others` has too, with the same type, default, meaning and example."""
    rows = {other._replace(table="") for other in others}
    return [option for option in options if option._replace(table="") in rows]


def _relate_link(link: str, page: Path) -> str:
    file, _, anchor = link.partition("#")
    if DOCS / file == page:
        return f"#{anchor}"
    return f"{os.path.relpath(DOCS / file, page.parent)}#{anchor}"


def _render_store_tables() -> str:
    tables = {table.path.removeprefix("source."): table for table in _describe_plugin_tables("source", "csv")}
    return "\n\n".join(
        f"### `{key}`\n\n{_render_options(table.options, {})}" for key, table in tables.items() if key in STORE_TABLES
    )


def _render_options(options: Sequence[OptionDoc], types: Mapping[str, str]) -> str:
    """`types`: the text for the type of each nested table that is printed elsewhere, by its path."""
    for option in options:
        if not option.meaning:
            raise LookupError(f"describe {option.key!r} with `about`, or in the docstring of its table")
    rows = [
        (f"`{option.key}`", types.get(option.table) or _format_type(option), *option[2:4], _select_example(option))
        for option in options
    ]
    return render_table(("key", "type", "default", "meaning", "example"), rows) if rows else "It has no options."


def _select_example(option: OptionDoc) -> str:
    """That of a switch would only repeat its key and its type."""
    return "" if option.type == "`true` or `false`" else option.example


def _format_type(option: OptionDoc) -> str:
    return f"[table](#{option.table.replace('.', '')})" if option.table else option.type


# ---- plugins


@functools.cache
def load_project_plugins(*projects: Path) -> Registry:
    """The plugins that the pyproject.toml of each folder names. All callers share the result: add nothing to it."""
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
            f"[`{info.name}`]({os.path.relpath(_find_page(f'{info.kind} {info.name}'), DOCS / 'plugins')})",
            info.kind,
            str(info.maturity),
            format_names(info.modes),
            info.effect or "",
            info.description,
        )
        for info in _describe_plugins()
    ]
    return render_table(("plugin", "is a", "[maturity](#maturity)", "modes", "each row", "does"), rows)


def _render_capabilities() -> str:
    registry = load_project_plugins(ROOT)
    sinks = {name: registry.get_sink_traits({"plugin": name}) for name in registry.list_names("sink")}
    rows = [
        (
            f"`{capability.__name__}`",
            str(capability.__doc__).partition("\n")[0],
            format_names([name for name, traits in sinks.items() if traits.has(capability)]),
        )
        for capability in SINK_CAPABILITIES
    ]
    return render_table(("capability", "what it allows", "sinks"), rows)


@functools.cache
def _find_page(part: str) -> Path:
    mark = f"<!-- generated: {part} -->"
    for page in PAGES:
        if mark in page.read_text(encoding="utf-8"):
            return page
    raise LookupError(f"no page in docs/ has the line {mark}")


def _describe_plugin(role: str, name: str) -> PluginInfo:
    return next(info for info in _describe_plugins() if (info.kind, info.name) == (role, name))


@functools.cache
def _describe_plugin_tables(role: str, name: str) -> list[TableDoc]:
    """The options of a plugin, then its nested tables. The name "files" gives what all file plugins share."""
    if name != "files":
        return list(describe_tables(_describe_plugin(role, name).options, role))
    first, *nested = _describe_plugin_tables(role, FILE_PLUGINS[role][0])
    options = first.options
    for plugin in FILE_PLUGINS[role]:
        options = _select_shared(options, _describe_plugin_tables(role, plugin)[0].options)
    paths = {option.table for option in options}
    return [first._replace(options=options), *(table for table in nested if table.path in paths)]


def _render_plugin(role: str, name: str) -> str:
    options = _render_option_tables(f"{role} {name}", _describe_plugin_tables(role, name))
    if name == "files":
        return options
    info = _describe_plugin(role, name)
    link = _relate_link("plugins/README.md#maturity", _find_page(f"{role} {name}"))
    reason = f": tested {info.tested}" if info.maturity != "stable" else ""
    modes = f" Modes: {format_names(info.modes)}." if info.modes else ""
    return f"[**{str(info.maturity).title()}**]({link}){reason}.{modes}\n\n{options}"


# ---- commands


def render_full_help() -> str:
    with patch.object(sys, "argv", ["collect"]):  # cyclopts shows how the program was started
        return build_app([]).generate_docs()


def _render_commands() -> str:
    """The help of every command, without the options that the page explains for all."""
    text = render_full_help()
    for pattern in EXPLAINED:
        text = re.sub(pattern, "", text, flags=re.DOTALL)
    text = re.sub(r"(?m)^(\* .*\n(?:    .*\n)*)\n+(?=\* )", r"\1", text)  # arguments and options form one list
    text = re.sub(r"\n{3,}", "\n\n", text)

    index, *commands = re.split(r"(?m)^(?=##+ collect )", text)
    links = ", ".join(re.findall(r"(?m)^\* (\[`.*?\))", index))  # each section begins with the same summary
    sections = "".join(_drop_bare_example(_drop_repeated_usage(section)) for section in commands)
    return _link_task_filters(f"**Commands**: {links}.\n\n{sections}")


def _drop_repeated_usage(section: str) -> str:
    """Remove the usage line from the section of a command, if the list below it has the same arguments in order."""
    usage = USAGE.search(section)
    if usage is None or "..." in usage["arguments"]:  # only the usage line shows that an argument can be repeated
        return section

    required = re.findall(r"(?<![\w\[])[A-Z]+\b", usage["arguments"].rpartition("[OPTIONS]")[2])
    listed = re.findall(r"(?m)^\* `([A-Z]+)\b", section)
    if listed[: len(required)] != required:
        return section
    return section.replace(usage[0], "")


def _drop_bare_example(section: str) -> str:
    """Remove the example from the section of a command, if it is the only one and merely repeats the heading."""
    command = section.partition("\n")[0].lstrip("# ")
    return section.replace(f"\n\n    {command}\n\n", "\n\n")


def _link_task_filters(text: str) -> str:
    """Move the filters that several commands have into a section before the first command."""
    filters = [line for line, count in Counter(TASK_FILTER.findall(text)).items() if count > 1]
    if not filters:
        raise LookupError("no option of the commands matches TASK_FILTER")

    def link_filters(lines: re.Match[str]) -> str:
        if lines[0] == "".join(filters):
            return "* All options of [Selecting tasks](#selecting-tasks).\n"
        names = ", ".join(re.findall(r"^\* (`[^`]+`)", lines[0], re.MULTILINE))
        return f"* {names}: See [Selecting tasks](#selecting-tasks).\n"

    text = re.sub(f"(?:{'|'.join(map(re.escape, filters))})+", link_filters, text)
    commands, heading, rest = text.partition("## ")
    return f"{commands}## Selecting tasks\n\n{''.join(filters)}\n{heading}{rest}"


def _render_node_flags() -> str:
    actions = build_parser()._actions
    rows = [
        (f"`{action.option_strings[-1]} {action.metavar or ''}".rstrip() + "`", action.help or "") for action in actions
    ]
    return render_table(("flag", "meaning"), rows)


def main() -> None:
    (ROOT / "node.example.toml").write_text(read_example_config(), encoding="utf-8")
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        if (now := regenerate_page(text)) != text:
            page.write_text(now, encoding="utf-8")
            print(f"wrote {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
