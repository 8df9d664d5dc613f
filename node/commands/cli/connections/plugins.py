"""The commands for plugins: list those of a node, show one in full, or write a package to start from."""

import re
import shutil
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh, is_mesh_named
from node.commands.terminal.failures import CommandError, NoNodeError, UsageError
from node.commands.terminal.output import format_pairs, print_items, print_result

if TYPE_CHECKING:
    from plugins.catalog.registry import PluginInfo
    from plugins.shared.options.reference import OptionDoc

SHARED_FILES = ("README.md", "pyproject.toml", "__init__.py", "tests/__init__.py")
"""Files of `plugins.starter` that both kinds of packages get."""
WORDS = {"source": "sink", "Source": "Sink"}
"""The words to replace in the shared files when the package is for a sink."""
NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


def list_plugins(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the sources, sinks, transforms and platforms, each marked as stable, beta or experimental.

    A plugin of another package is listed with its version on each node. If no node is named and none runs here, the
    command lists the plugins of this installation. For example:

        collect plugins
    """
    try:
        plugins = call_mesh(endpoint, AsyncClient.list_plugins)
    except NoNodeError:
        if is_mesh_named(endpoint):
            raise
        from node.base.systems import describe_installation
        from plugins.catalog.registry import Registry

        plugins = msgspec.to_builtins(describe_installation(Registry.from_entry_points()))
    print_items(plugins, lambda plugin: _build_plugin_row(plugin, is_table=output == "table"), output)


def _build_plugin_row(plugin: dict[str, Any], *, is_table: bool) -> dict[str, Any]:
    """Build the row of a plugin. A table has no room for the options."""
    from plugins.catalog.versions import format_node_versions

    options = " ".join(sorted((plugin.get("options") or {}).get("properties", {}))) or "-"
    error = f"does not load: {plugin['error']}" if plugin.get("error") else None
    return {
        "kind": plugin["kind"],
        "name": plugin["name"],
        "version": plugin["version"],
        "options": None if is_table else error or options,
        "maturity": plugin.get("maturity"),
        "tested": plugin.get("tested"),
        "error": error,
        "nodes": format_node_versions(plugin.get("nodes", {}).items()) or None,
    }


def show_plugin(
    name: Annotated[str, Parameter(help="A source, sink or transform, such as csv.")],
    /,
    *,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show what a plugin does, and all its options. If it is not installed here, the mesh is asked.

    For example:

        collect plugins show csv
    """
    from plugins.catalog.registry import KINDS, Registry

    registry = Registry.from_entry_points()
    matches = [registry.describe_plugin(kind, name) for kind in KINDS if name in registry.list_names(kind)]
    known = {name for kind in KINDS for name in registry.list_names(kind)}
    if all(info.error is not None for info in matches):
        in_mesh = [info for info in _fetch_mesh_plugins(endpoint) if info.kind in KINDS]
        known.update(info.name for info in in_mesh)
        named = [info for info in in_mesh if info.name == name]
        matches = [info for info in named if info.error is None] or matches or named
    if not matches:
        raise UsageError(
            f"there is no plugin {name!r} here or on a running node; there are: {', '.join(sorted(known))}"
        )
    if broken := next((info for info in matches if info.error is not None), None):
        raise CommandError(f"{broken.kind} {name} does not load: {broken.error}")

    if output == "table":
        print("\n\n\n".join("\n\n".join(_describe_plugin(info)) for info in matches))
    else:
        print_result(matches, [row for info in matches for row in _build_option_rows(info)], output)


def _fetch_mesh_plugins(endpoint: Endpoint) -> list["PluginInfo"]:
    """Fetch the plugins of the mesh. The list is empty if no node is named and none runs here."""
    from plugins.catalog.registry import PluginInfo

    try:
        return msgspec.convert(call_mesh(endpoint, AsyncClient.list_plugins), list[PluginInfo])
    except NoNodeError:
        if is_mesh_named(endpoint):
            raise
        return []


def _describe_plugin(info: "PluginInfo") -> Iterator[str]:
    from plugins.catalog.versions import format_node_versions
    from plugins.shared.options.reference import describe_tables

    role = info.kind
    head = {
        "modes": ", ".join(info.modes) or None,
        "stores rows": info.effect,
        "version": info.version,
        "nodes": format_node_versions(info.nodes.items()) or None,
        "maturity": info.maturity,
        "tested": info.tested or None,
    }
    yield f"{role} {info.name}: {info.description}\n{format_pairs(head)}"
    if not info.options:  # its node has not answered
        yield f"Its options are not known here; run `collect plugins show {info.name}` on a host that has it."
        return

    for path, meaning, options in describe_tables(info.options, role):
        if path != role:
            yield f"[{path}]\n{_wrap_text(meaning)}"
        yield "\n".join(map(_describe_option, options)) or "It has no options."


def _describe_option(option: "OptionDoc") -> str:
    default = option.default if option.default in ("", "required") else f"default {option.default}"
    kind = f"see [{option.table}]" if option.table else option.type
    about = ", ".join(part for part in (kind, default) if part).replace("`", "")
    texts = [_wrap_text(option.meaning), _wrap_text(option.example.strip("`"))]
    return "\n".join([f"{option.key}  {about}", *filter(None, texts)])


def _wrap_text(text: str) -> str:
    return textwrap.indent(textwrap.fill(text, shutil.get_terminal_size().columns - 4), "    ")


def _build_option_rows(info: "PluginInfo") -> Iterator[dict[str, Any]]:
    from plugins.shared.options.reference import describe_tables

    for path, _, options in describe_tables(info.options, info.kind):
        for option in options:
            words = {name: value.strip("`") for name, value in option._asdict().items() if name != "table"}
            yield {"plugin": info.name, "table": path, **words}


def create_plugin(
    name: Annotated[str, Parameter(help="Its name in task files, such as weather-api.")],
    /,
    *,
    sink: Annotated[Flag, Parameter(help="Write a sink, not a source.")] = False,
) -> None:
    """Write a package with a working source, its tests, and a task. Change it to read your own system.

    For example:

        collect plugins new weather-api
        collect plugins new warehouse --sink
    """
    _check_plugin_name(name, "sink" if sink else "source")
    folder = Path(f"collect-{name}")
    package = f"collect_{name.replace('-', '_')}"
    try:
        folder.mkdir()
        for file, text in _load_template_files("sink" if sink else "source").items():
            path = folder / file.replace("plugins.starter", package)
            path.parent.mkdir(exist_ok=True)
            path.write_text(text.replace("plugins.starter", package).replace("starter", name), encoding="utf-8")
    except FileExistsError:
        raise UsageError(f"{folder} exists already; choose another name, or remove it") from None
    except OSError as error:
        raise CommandError(f"{error.filename}: cannot be written: {error.strerror}") from None

    readme = (folder / "README.md").read_text(encoding="utf-8").splitlines()
    commands = [line for line in readme if line.startswith("    ")]
    print(f"wrote {folder}; now try it:\n\n    cd {folder}", *commands, sep="\n")


def _check_plugin_name(name: str, kind: str) -> None:
    from plugins.catalog.registry import Registry

    if not NAME.fullmatch(name):
        raise UsageError(f"{name!r} is not a valid name for a plugin; use a-z, 0-9 and -, such as weather-api")
    if name in Registry.from_entry_points().list_names(kind):
        raise UsageError(f"there is a plugin {name!r} already; choose another name")


def _load_template_files(role: str) -> dict[str, str]:
    """Return the files of the package. `plugins.starter` and `starter` in them stand for the new names."""
    import plugins.starter

    start = Path(plugins.starter.__file__).parent
    files = {}
    for name in SHARED_FILES:
        text = (start / name).read_text(encoding="utf-8")
        if role == "sink":
            for word, other in WORDS.items():
                text = text.replace(word, other)
        files[f"plugins.starter/{name}" if name == "__init__.py" else name] = text
    files["task.toml"] = (start / f"{role}.toml").read_text(encoding="utf-8")
    files[f"plugins.starter/{role}.py"] = (start / f"{role}.py").read_text(encoding="utf-8")
    files[f"tests/test_{role}.py"] = (start / "tests" / f"test_{role}.py").read_text(encoding="utf-8")
    return files
