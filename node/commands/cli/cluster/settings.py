"""The commands for the settings of the mesh: `collect config`."""

import sys
import tomllib
from typing import Annotated, Any

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.plurals import format_count
from collect_node.schema.cluster import SettingRevision, SettingValue
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh
from node.commands.terminal.failures import UsageError, format_json, sanitize_text
from node.commands.terminal.output import OutputFormat, format_pairs, print_result, print_warnings

Key = Annotated[str, Parameter(help="A key of `collect config list`.")]
Plan = Annotated[Flag, Parameter(help="Check the change and show it, but do not make it.")]
IfRevision = Annotated[int | None, Parameter(help="Change nothing unless the settings are at this revision.")]


def list_settings(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List all settings, and say how many nodes apply the newest revision.

    For example:

        collect config list
    """
    listing = call_mesh(endpoint, AsyncClient.list_settings)
    print_result(listing, [_build_setting_row(setting) for setting in listing.settings], output)
    if output == "table":
        out_of_step = [
            f"; {node.name} "
            + ("is away" if node.revision is None else f"has other values, of revision {node.revision}")
            for node in listing.nodes
            if not node.in_step
        ]
        in_step = f"{len(listing.nodes) - len(out_of_step)} of {format_count(len(listing.nodes), 'node')}"
        print(f"\nrevision {listing.revision}: {in_step}{sanitize_text(''.join(out_of_step))}")


def show_setting(key: Key, /, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Show a setting: its value, its default, its meaning, and who changed it when.

    For example:

        collect config get tasks.retry
    """
    setting = call_mesh(endpoint, lambda client: client.get_setting(key))
    row = {**_build_setting_row(setting), "default": _format_value(setting.default), "about": setting.about}
    if output == "table":
        print(format_pairs(row))
    else:
        print_result(setting, [row], output)


def set_settings(
    *words: Annotated[str, Parameter(name="key=value")],
    lasts: Annotated[
        str | None, Parameter(name="--for", help='Undo the change after this time, such as "10m".')
    ] = None,
    plan: Plan = False,
    if_revision: IfRevision = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Change settings on all nodes, without a restart. If one value is wrong, nothing changes.

    For example:

        collect config set limits.concurrency 4 --for 10m
        collect config set limits.concurrency=16 'tasks.retry={attempts = 20}'

    Args:
        words: A key and its value, or any number of key=value. Write a list or a table as in TOML or JSON.
    """
    pairs = [list(words)] if len(words) == 2 and "=" not in words[0] else [word.split("=", 1) for word in words]
    if {len(pair) for pair in pairs} != {2}:
        raise UsageError("name a key and its value, such as: collect config set limits.concurrency 16")
    changes = {key: _parse_value(text) for key, text in pairs}
    revision = call_mesh(
        endpoint,
        lambda client: client.change_settings(changes, expires=lasts, plan=plan, if_match=if_revision),
    )
    _print_revision(revision, output, plan=plan)


def unset_settings(
    key: Key,
    /,
    *keys: Annotated[str, Parameter(help="More keys.")],
    plan: Plan = False,
    if_revision: IfRevision = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Reset settings to their defaults.

    For example:

        collect config unset limits.concurrency
    """
    changes = dict.fromkeys((key, *keys))
    revision = call_mesh(endpoint, lambda client: client.change_settings(changes, plan=plan, if_match=if_revision))
    _print_revision(revision, output, plan=plan)


def roll_back_settings(
    revision: Annotated[int, Parameter(help="A revision of `collect config history`. 0 stands for the defaults.")],
    /,
    *,
    plan: Plan = False,
    if_revision: IfRevision = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Give all settings the values that they had at a revision. This makes a new revision.

    For example:

        collect config rollback 41 --plan
    """
    result = call_mesh(endpoint, lambda client: client.roll_back_settings(revision, plan=plan, if_match=if_revision))
    _print_revision(result, output, plan=plan)


def list_revisions(
    key: Annotated[str | None, Parameter(help="Only the changes of this key.")] = None,
    /,
    *,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """List the last 100 revisions: who changed what, and when.

    For example:

        collect config history limits.concurrency
    """
    revisions = call_mesh(endpoint, lambda client: client.list_setting_revisions(key))
    rows = [row for revision in revisions for row in _build_revision_rows(revision) if key in (None, row["key"])]
    print_result(revisions, rows, output)


def _print_revision(revision: SettingRevision, output: OutputFormat, *, plan: bool) -> None:
    print_warnings(revision.warnings)
    if output != "table":
        print_result(revision, _build_revision_rows(revision), output)
        return
    for row in _build_revision_rows(revision):
        print(sanitize_text(f"{row['key']}: {row['before']} -> {row['after']}"))
    summary = f"revision {revision.revision}" + (f", until {revision.until}" if revision.until else "")
    print(summary if revision.changes and not plan else "nothing was changed", file=sys.stderr)


def _parse_value(text: str) -> Any:
    """Parse JSON, or a TOML list or table. Anything else is text."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        if not text.startswith(("{", "[")):
            return text
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        remedy = """put text in double quotes, such as '{delay = "5s"}'"""
        raise UsageError(f"{sanitize_text(text)} is neither TOML nor JSON; {remedy}") from None


def _format_value(value: Any) -> str:
    if value is None:
        return "not set"
    return value if value and isinstance(value, str) else format_json(value)


def _build_setting_row(setting: SettingValue) -> dict[str, Any]:
    change = {name: getattr(setting, name) for name in ("revision", "who", "at", "until")}
    return {"key": setting.key, "value": _format_value(setting.value), **change}


def _build_revision_rows(revision: SettingRevision) -> list[dict[str, Any]]:
    return [
        {
            **{name: getattr(revision, name) for name in ("revision", "at", "who", "node")},
            "key": change.key,
            "before": _format_value(change.before),
            "after": _format_value(change.after),
            "until": revision.until,
            "lost_to": change.lost_to,
        }
        for change in revision.changes
    ]
