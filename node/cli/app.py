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
    "submit": "submit:submit_tasks",
    "apply": "change:apply_files",
    "set": "change:set_fields",
    "list": "show:list_tasks",
    "show": "show:show_task",
    "watch": "watch:watch_tasks",
    "wait": "watch:wait_for_task",
    "why": "show:explain_task",
    "report": "report:report_run",
    "run": "control:run_tasks",
    "pause": "control:pause_tasks",
    "resume": "control:resume_tasks",
    "retry": "control:retry_tasks",
    "cancel": "control:cancel_tasks",
    "delete": "control:delete_tasks",
    "errors": "show:show_errors",
    "export": "move:export_records",
    "move": "move:move_task",
    "compare": "move:compare_meshes",
    "restore": "backup:restore_backup",
    "retention": "retention:apply_retention",
    "erase": "retention:erase_records",
    "top": "mesh:watch_meshes",
    "open": "login:open_page",
    "login": "login:log_in",
    "logout": "login:log_out",
    "cluster": "mesh:show_cluster",
    "doctor": "mesh:diagnose_mesh",
    "drain": "drain:drain_node",
    "verify": "verify:verify_data",
    "audit": "audit:show_audit_log",
}
"""Name -> "module:function" in node.cli."""

GROUPS = {
    "access": (
        "Decide who may use the API: tokens with roles.",
        {"create": "access:create_token", "list": "access:list_tokens", "revoke": "access:revoke_token"},
    ),
    "backup": (
        "Create the backup key, check the backup's status, and test it.",
        {"key": "backup:create_keys", "status": "backup:show_status", "drill": "backup:run_drill"},
    ),
    "state": (
        "Show and change what a task remembers between its runs.",
        {"get": "state:show_state", "set": "state:set_cursor", "reset": "state:reset_state"},
    ),
    "config": (
        "Show and change the settings of the whole mesh.",
        {
            "list": "settings:list_settings",
            "get": "settings:show_setting",
            "set": "settings:set_settings",
            "unset": "settings:unset_settings",
            "history": "settings:list_revisions",
            "rollback": "settings:roll_back_settings",
        },
    ),
    "resources": (
        None,
        {
            "": "resources:list_resources",
            "allocate": "resources:allocate_permit",
            "release": "resources:release_permit",
        },
    ),
    "plugins": (None, {"": "plugins:list_plugins", "show": "plugins:show_plugin", "new": "plugins:create_plugin"}),
    "alert": (
        "See what is wrong, and decide who hears of it.",
        {
            "list": "alert:list_alerts",
            "show": "alert:show_alert",
            "ack": "alert:acknowledge_alert",
            "silence": "alert:create_silence",
            "silences": "alert:list_silences",
            "unsilence": "alert:end_silence",
            "normal": "alert:mark_run_normal",
            "send": "alert:send_alert",
            "resolve": "alert:resolve_alert",
            "test": "alert:try_receiver",
        },
    ),
    "connectors": (
        "Install Singer taps, Singer targets and Airbyte connectors on this host.",
        {
            "install": "connectors:install_connector",
            "list": "connectors:list_connectors",
            "remove": "connectors:remove_connector",
        },
    ),
    "bench": ("Measure the speed of a mesh.", {"tasks": "bench:measure_tasks", "records": "bench:measure_records"}),
    "secrets": (
        "List, set and delete the secrets of all nodes.",
        {"list": "secrets:list_secrets", "set": "secrets:set_secret", "delete": "secrets:delete_secret"},
    ),
    "tenant": (
        "Share the mesh between teams: quotas, weights, and what their tasks may reach.",
        {
            "create": "tenant:create_tenant",
            "list": "tenant:list_tenants",
            "show": "tenant:show_tenant",
            "set": "tenant:change_tenant",
            "delete": "tenant:delete_tenant",
        },
    ),
    "token": (
        "Show the API token. Decide which nodes belong to the mesh: join tokens, key rotation, revocations.",
        {
            "api": "token:print_api_token",
            "join": "token:create_join_token",
            "list": "token:list_tokens",
            "withdraw": "token:withdraw_join_token",
            "rotate": "token:rotate_key",
            "revoke-node": "token:revoke_node",
            "readmit-node": "token:readmit_node",
            "revoked": "token:list_revoked_nodes",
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
