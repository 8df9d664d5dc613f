"""A Griffe extension that decides what the API reference in docs/reference/api shows.

A method, an attribute or an argument is left out if its description begins with "Internal." Attributes are described
under `Attributes:` in the docstring of their class, so they get no entries of their own.
"""

import itertools
import re
from typing import Any

import griffe

INTERNAL = "Internal."
SERVICES = (
    "Roots", "Network", "Scope", "RaiseAlert", "Metrics", "Budget", "Permit", "Resources", "Locks", "HeldLock", "Cache",
    "Settings",
)  # fmt: skip
"""Plugins get them from `PluginContext` and never import them, so the reference shows them inside that class."""
SUBJECT = re.compile(r"^    # ---- (.*)$", re.MULTILINE)
"""The comment above a group of the client's methods."""


class PublicApi(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        context = pkg["_plugin.context.PluginContext"]
        for module in _list_modules(pkg):
            for member in module.members.values():
                if isinstance(member, griffe.Class):
                    is_built_by_plugins = module.path.startswith("collect_node._plugin.") and member is not context
                    if is_built_by_plugins:
                        _add_struct_constructor(member)
                    _hide_internal_members(member)

        for name in SERVICES:
            context.set_member(name, griffe.Alias(name, context.parent[name]))
        _index_methods(pkg["client.client.AsyncClient"])


def is_internal(member: griffe.Object | griffe.Alias) -> bool:
    return member.docstring is not None and member.docstring.value.startswith(INTERNAL)


def _list_modules(module: griffe.Module) -> list[griffe.Module]:
    children = [member for member in module.members.values() if isinstance(member, griffe.Module)]
    return [module, *itertools.chain.from_iterable(map(_list_modules, children))]


def _add_struct_constructor(struct: griffe.Class) -> None:
    """Give a `msgspec.Struct` the signature that msgspec generates, so that the reference shows the defaults."""
    if "msgspec.Struct" not in map(str, struct.bases):
        return

    fields = [field for field in struct.attributes.values() if field.annotation and "property" not in field.labels]
    is_keyword_only = str(struct.keywords.get("kw_only")) == "True"
    parameters = griffe.Parameters(griffe.Parameter("self", kind=griffe.ParameterKind.positional_or_keyword))
    for field in fields:
        if is_internal(field):
            is_keyword_only = True  # the positions of the later fields depend on one that is not shown
            continue
        kind = griffe.ParameterKind.keyword_only if is_keyword_only else griffe.ParameterKind.positional_or_keyword
        has_default = not str(field.value).startswith("msgspec.field(name=")
        default = field.value if has_default else None
        parameters.add(griffe.Parameter(field.name, annotation=field.annotation, kind=kind, default=default))
    struct.set_member("__init__", griffe.Function("__init__", parameters=parameters))


def _hide_internal_members(cls: griffe.Class) -> None:
    # The sections take the types of their items from the members, so they are parsed before any member is removed.
    _hide_internal_arguments(cls, cls.members.get("__init__"))
    for member in list(cls.members.values()):
        is_plain_attribute = member.is_attribute and "property" not in member.labels
        if is_internal(member) or is_plain_attribute:
            cls.del_member(member.name)
        elif isinstance(member, griffe.Function):
            _hide_internal_arguments(member, member)


def _hide_internal_arguments(documented: griffe.Object, function: object) -> None:
    if documented.docstring is None:
        return
    for section in documented.docstring.parsed:
        if isinstance(section, griffe.DocstringSectionParameters) and isinstance(function, griffe.Function):
            for argument in list(section.value):
                if argument.description.startswith(INTERNAL):
                    section.value.remove(argument)
                    del function.parameters[argument.name]


def _index_methods(client: griffe.Class) -> None:
    """Add links to the methods of the client, grouped by the comments in its source."""
    assert client.docstring is not None
    _, *parts = SUBJECT.split(client.source)
    lines = ["**Methods by subject:**", ""]
    for subject, source in zip(parts[::2], parts[1::2], strict=True):
        names = [
            name
            for name in re.findall(r"^    (?:async )?def ([a-z]\w*)", source, re.MULTILINE)
            if name in client.members
        ]
        links = ", ".join(f"[`{name}`][collect_node.AsyncClient.{name}]" for name in names)
        lines.append(f"- {subject.capitalize()}: {links}")
    client.docstring.parsed.append(griffe.DocstringSectionText("\n".join(lines)))
