"""The commands for the settings of the mesh: `collect config`."""

import sys
import tomllib
from typing import Annotated, Any
from urllib.parse import quote

import msgspec
from cyclopts import Parameter

from collect_node.schema.cluster import SettingList, SettingRevision, SettingValue
from node.cli.failures import OK, USAGE, Failure, clean
from node.cli.output import Format, emit, facts
from node.cli.session import DEFAULT, Endpoint, Flag, Output, call

PATH = "/v1/config"
Key = Annotated[str, Parameter(help="A key of `collect config list`.")]
Plan = Annotated[Flag, Parameter(help="Check the change and show it, but do not make it.")]
IfRevision = Annotated[int | None, Parameter(help="Change nothing unless the settings are at this revision.")]


def list_settings(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """List all settings, and say how many nodes apply the newest revision.

    For example:

        collect config list
    """
    found = call(endpoint, lambda client: client.request("GET", PATH, SettingList))
    emit(found, [_row(setting) for setting in found.settings], output)
    if output == "table":
        apart = [
            f"; {node.name} "
            + ("is away" if node.revision is None else f"has other values, of revision {node.revision}")
            for node in found.nodes
            if not node.in_step
        ]
        total = len(found.nodes)
        print(f"\nrevision {found.revision}: {total - len(apart)} of {total} nodes{clean(''.join(apart))}")
    return OK


def get(key: Key, /, *, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Show a setting: its value, its default, its meaning, and who changed it when.

    For example:

        collect config get tasks.retry
    """
    found = call(
        endpoint, lambda client: client.request("GET", f"{PATH}/{quote(key, safe='')}", SettingValue)
    )
    row = {**_row(found), "default": _text(found.default), "about": found.about}
    if output == "table":
        print(facts(row))
    else:
        emit(found, [row], output)
    return OK


def set_settings(
    *words: Annotated[str, Parameter(name="key=value")],
    lasts: Annotated[
        str | None, Parameter(name="--for", help='Undo the change after this time, such as "10m".')
    ] = None,
    plan: Plan = False,
    if_revision: IfRevision = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Change settings on all nodes, without a restart. If one value is wrong, nothing changes.

    For example:

        collect config set limits.concurrency 4 --for 10m
        collect config set limits.concurrency=16 'tasks.retry={attempts = 20}'

    Args:
        words: A key and its value, or any number of key=value. Write a list or a table as in TOML or JSON.
    """
    pairs = (
        [list(words)] if len(words) == 2 and "=" not in words[0] else [word.split("=", 1) for word in words]
    )
    if {len(pair) for pair in pairs} != {2}:
        raise Failure("name a key and its value, such as: collect config set limits.concurrency 16", USAGE)
    body = {"changes": {key: _value(text) for key, text in pairs}, "expires": lasts}
    return _change(endpoint, body, output, plan=plan, if_revision=if_revision)


def unset(
    key: Key,
    /,
    *keys: Annotated[str, Parameter(help="More keys.")],
    plan: Plan = False,
    if_revision: IfRevision = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Reset settings to their defaults.

    For example:

        collect config unset limits.concurrency
    """
    return _change(
        endpoint, {"changes": dict.fromkeys((key, *keys))}, output, plan=plan, if_revision=if_revision
    )


def rollback(
    revision: Annotated[
        int, Parameter(help="A revision of `collect config history`. 0 stands for the defaults.")
    ],
    /,
    *,
    plan: Plan = False,
    if_revision: IfRevision = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Give all settings the values that they had at a revision. This makes a new revision.

    For example:

        collect config rollback 41 --plan
    """
    return _change(endpoint, {"revision": revision}, output, plan=plan, if_revision=if_revision)


def history(
    key: Annotated[str | None, Parameter(help="Only the changes of this key.")] = None,
    /,
    *,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """List the last 100 revisions: who changed what, and when.

    For example:

        collect config history limits.concurrency
    """
    found = call(
        endpoint,
        lambda client: client.request("GET", f"{PATH}/history", list[SettingRevision], query={"key": key}),
    )
    emit(found, [row for revision in found for row in _rows(revision) if key in (None, row["key"])], output)
    return OK


def _change(
    endpoint: Endpoint, body: dict[str, Any], output: Format, *, plan: bool, if_revision: int | None
) -> int:
    method, path = ("PATCH", PATH) if "changes" in body else ("POST", f"{PATH}/rollback")
    data = msgspec.json.encode(body)
    made = call(
        endpoint,
        lambda client: client.request(
            method, path, SettingRevision, body=data, query={"plan": plan or None}, if_match=if_revision
        ),
    )
    if output != "table":
        emit(made, _rows(made), output)
        return OK
    for row in _rows(made):
        print(clean(f"{row['key']}: {row['before']} -> {row['after']}"))
    done = f"revision {made.revision}" + (f", until {made.until}" if made.until else "")
    print(done if made.changes and not plan else "nothing was changed", file=sys.stderr)
    return OK


def _value(text: str) -> Any:
    """JSON, or a list or table of TOML. Anything else is text."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        if not text.startswith(("{", "[")):
            return text
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        remedy = """put text in double quotes, such as '{delay = "5s"}'"""
        raise Failure(f"{clean(text)} is neither TOML nor JSON; {remedy}", USAGE) from None


def _text(value: Any) -> str:
    if value is None:
        return "not set"
    return value if value and isinstance(value, str) else msgspec.json.encode(value).decode()


def _row(setting: SettingValue) -> dict[str, Any]:
    change = {name: getattr(setting, name) for name in ("revision", "who", "at", "until")}
    return {"key": setting.key, "value": _text(setting.value), **change}


def _rows(revision: SettingRevision) -> list[dict[str, Any]]:
    return [
        {
            **{name: getattr(revision, name) for name in ("revision", "at", "who", "node")},
            "key": change.key,
            "before": _text(change.before),
            "after": _text(change.after),
            "until": revision.until,
            "lost_to": change.lost_to,
        }
        for change in revision.changes
    ]
