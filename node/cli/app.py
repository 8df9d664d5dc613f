"""Defines the commands of `collect`, runs one, and turns a failure into text and an exit code.

The docstring of a command is its `--help` text. A command returns its exit code, or nothing if it has succeeded.
"""

import pkgutil
import sys
from collections.abc import Mapping, Sequence

from cyclopts import App, CycloptsError

from node.cli.failures import OK, USAGE, CommandError

COMMANDS = {
    "try": "trial:try_task",
    "submit": "submit:submit",
    "apply": "change:apply",
    "set": "change:set_fields",
    "list": "show:list_tasks",
    "show": "show:show",
    "watch": "watch:watch",
    "wait": "watch:wait",
    "why": "show:why",
    "report": "report:report",
    "run": "control:run",
    "pause": "control:pause",
    "resume": "control:resume",
    "retry": "control:retry",
    "cancel": "control:cancel",
    "delete": "control:delete",
    "errors": "show:errors",
    "export": "move:export",
    "move": "move:move",
    "compare": "move:compare",
    "restore": "backup:restore",
    "retention": "retention:retention",
    "erase": "retention:erase",
    "top": "mesh:top",
    "open": "login:open_page",
    "login": "login:login",
    "logout": "login:logout",
    "cluster": "mesh:cluster",
    "doctor": "mesh:doctor",
    "drain": "drain:drain",
    "verify": "verify:verify",
    "audit": "audit:audit",
}
"""Name -> "module:function" in node.cli."""

GROUPS = {
    "access": (
        "Decide who may use the API: tokens with roles.",
        {"create": "access:create", "list": "access:list_tokens", "revoke": "access:revoke"},
    ),
    "backup": (
        "Create the backup key, check the backup's status, and test it.",
        {"key": "backup:key", "status": "backup:status", "drill": "backup:drill"},
    ),
    "state": (
        "Show and change what a task remembers between its runs.",
        {"get": "state:get", "set": "state:set_cursor", "reset": "state:reset"},
    ),
    "config": (
        "Show and change the settings of the whole mesh.",
        {
            "list": "settings:list_settings",
            "get": "settings:get",
            "set": "settings:set_settings",
            "unset": "settings:unset",
            "history": "settings:history",
            "rollback": "settings:rollback",
        },
    ),
    "resources": (
        None,
        {"": "resources:status", "allocate": "resources:allocate", "release": "resources:release"},
    ),
    "plugins": (None, {"": "plugins:list_plugins", "show": "plugins:show", "new": "plugins:new"}),
    "alert": (
        "See what is wrong, and decide who hears of it.",
        {
            "list": "alert:list_alerts",
            "show": "alert:show",
            "ack": "alert:acknowledge",
            "silence": "alert:silence",
            "silences": "alert:silences",
            "unsilence": "alert:unsilence",
            "normal": "alert:normal",
            "send": "alert:send",
            "resolve": "alert:resolve",
            "test": "alert:try_receiver",
        },
    ),
    "connectors": (
        "Install Singer taps, Singer targets and Airbyte connectors on this host.",
        {
            "install": "connectors:install",
            "list": "connectors:list_connectors",
            "remove": "connectors:remove",
        },
    ),
    "bench": (
        "Measure the speed of a mesh.",
        {"tasks": "bench:tasks", "records": "bench:records"},
    ),
    "secrets": (
        "List, set and delete the secrets of all nodes.",
        {"list": "secrets:list_secrets", "set": "secrets:set_secret", "delete": "secrets:delete_secret"},
    ),
    "tenant": (
        "Share the mesh between teams: quotas, weights, and what their tasks may reach.",
        {
            "create": "tenant:create",
            "list": "tenant:list_tenants",
            "show": "tenant:show",
            "set": "tenant:change",
            "delete": "tenant:delete",
        },
    ),
    "token": (
        "Show the API token. Decide which nodes belong to the mesh: join tokens, key rotation, revocations.",
        {
            "api": "token:api",
            "join": "token:join",
            "list": "token:list_tokens",
            "withdraw": "token:withdraw",
            "rotate": "token:rotate",
            "revoke-node": "token:revoke_node",
            "readmit-node": "token:readmit_node",
            "revoked": "token:revoked",
        },
    ),
}
"""Commands with subcommands: name -> (help, commands). "" is the group's default command. If the group has no help,
that command's help is used.
"""


def build_app(argv: Sequence[str]) -> App:
    """Build the application. Command modules are imported only if `argv` may ask for their help texts."""
    first = argv[0] if argv else ""
    listed = first not in COMMANDS and first not in GROUPS
    app = App(
        name="collect",
        help="Submit, watch and control tasks on a mesh of nodes.\n\n"
        "Every command works through any node. For example:\n\n"
        "    collect submit weather.toml --wait\n    collect top",
        version=_get_version,
        exit_on_error=False,
        help_epilogue="Exit codes: 0 done, 1 failed, 2 wrong usage, 3 partly done, 4 no node answers.",
    )
    _add_commands(app, COMMANDS, listed=listed)
    for name, (text, commands) in GROUPS.items():
        group = App(name=name, help=text)
        _add_commands(group, commands, listed=listed or name == first)
        app.command(group)
    return app


def _add_commands(app: App, commands: Mapping[str, str], *, listed: bool) -> None:
    for name, target in commands.items():
        path = f"node.cli.{target}"
        if name:
            app.command(pkgutil.resolve_name(path) if listed else path, name=name)
        elif listed:
            app.default(pkgutil.resolve_name(path))


def run_command(argv: Sequence[str] | None = None) -> int:
    """Run the command in `argv` (default: the process's arguments) and return its exit code."""
    try:
        words = _move_command_first(sys.argv[1:] if argv is None else argv)
        code = build_app(words)(words, result_action="return_value")
    except CycloptsError:
        return USAGE
    except CommandError as failure:
        print(failure, file=sys.stderr)
        return failure.code
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        sys.stderr.close()
        return OK
    return code if isinstance(code, int) else OK


def _move_command_first(argv: Sequence[str]) -> list[str]:
    """Move options from before the command to after it: `--url URL list` becomes `list --url URL`."""
    if not argv or not argv[0].startswith("-"):
        return list(argv)
    for index, word in enumerate(argv):
        if word in COMMANDS or word in GROUPS:
            following = argv[index + 1] if index + 1 < len(argv) else None
            after = index + (2 if word in GROUPS and following in GROUPS[word][1] else 1)
            return [*argv[index:after], *argv[:index], *argv[after:]]
    return list(argv)


def _get_version() -> str:
    from importlib.metadata import version

    return version("collect-node")
