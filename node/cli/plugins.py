"""The commands that show plugins: list a node's plugins, or show one in full."""

import shutil
import textwrap
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter

from collect_node import Client
from node.cli.failures import OK, USAGE, Failure
from node.cli.output import emit, facts
from node.cli.session import DEFAULT, Endpoint, Output, call

if TYPE_CHECKING:
    from plugins.reference import Option
    from plugins.registry import PluginInfo

ROLES = {"collector": "source", "sink": "sink", "transform": "transform"}
"""Kind of a plugin -> its table in a task file."""


def list_plugins(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """List the sources, sinks and transforms that the answering node has, with their options.

    For example:

        collect plugins
    """
    found = call(endpoint, Client.list_plugins)
    rows = [
        {"kind": p["kind"], "name": p["name"], "version": p["version"], "options": _options(p)} for p in found
    ]
    emit(found, rows, output)
    return OK


def _options(plugin: dict[str, Any]) -> str:
    schema = plugin.get("options") or {}
    return " ".join(sorted(schema.get("properties", {}))) or "-"


def show(
    name: Annotated[str, Parameter(help="A source, sink or transform, such as csv.")],
    /,
    *,
    output: Output = "table",
) -> int:
    """Show what a plugin does, and all its options. It must be installed here; no node is asked.

    For example:

        collect plugins show csv
    """
    from plugins.registry import KINDS, Registry

    registry = Registry.installed()
    found = [registry.info(kind, name) for kind in KINDS if name in registry.names(kind)]
    if not found:
        known = sorted({name for kind in KINDS for name in registry.names(kind)})
        raise Failure(f"there is no plugin {name!r} here; there are: {', '.join(known)}", USAGE)
    if broken := next((info for info in found if info.error is not None), None):
        raise Failure(f"{ROLES[broken.kind]} {name} does not load: {broken.error}")
    if output == "table":
        print("\n\n\n".join("\n\n".join(_about(info)) for info in found))
    else:
        emit(found, [row for info in found for row in _rows(info)], output)
    return OK


def _about(info: "PluginInfo") -> Iterator[str]:
    from plugins.reference import tables

    role = ROLES[info.kind]
    head = {"modes": ", ".join(info.modes) or None, "stores records": info.effect, "version": info.version}
    yield f"{role} {info.name}: {info.description}\n{facts(head)}"
    for path, meaning, options in tables(info.options, role):
        if path != role:
            yield f"[{path}]\n{_wrapped(meaning)}"
        yield "\n".join(map(_described, options)) or "It has no options."


def _described(option: "Option") -> str:
    default = option.default if option.default in ("", "required") else f"default {option.default}"
    kind = f"see [{option.table}]" if option.table else option.type
    about = ", ".join(part for part in (kind, default) if part).replace("`", "")
    texts = [_wrapped(option.meaning), _wrapped(option.example.strip("`"))]
    return "\n".join([f"{option.key}  {about}", *filter(None, texts)])


def _wrapped(text: str) -> str:
    return textwrap.indent(textwrap.fill(text, shutil.get_terminal_size().columns - 4), "    ")


def _rows(info: "PluginInfo") -> Iterator[dict[str, Any]]:
    from plugins.reference import tables

    for path, _, options in tables(info.options, ROLES[info.kind]):
        for option in options:
            words = {name: value.strip("`") for name, value in option._asdict().items() if name != "table"}
            yield {"plugin": info.name, "table": path, **words}
