"""The command line: `collect`, which controls a mesh through any node, and the flags of `collect-node`.

A command calls the HTTP API through `AsyncClient`. Its docstring is its help text. `COMMANDS` names
the file of each command. The commands are in `tasks/`, `connections/`, `cluster/` and `access/`. `copy/`, `diff` and
`migrate` have only the options and the output of `node.commands.copy`, `node.features.diff` and
`node.commands.migrate`. Prompts, exit codes and tables are in `node.commands.terminal`. These files serve several
commands:

    commands        the list of commands
    app             runs a command and returns its exit code
    completion      `collect completion`, which sets up tab completion
    session         options that all commands share, and the call to a node

`node_flags` has the flags of `collect-node`.

May import every part of the project except `node.__main__`. A few commands work without a node, such as
`collect try`, which runs a plugin.
"""


def main() -> None:
    """Entry point of `collect`."""
    from collect_node.platform.processes import prepare_command
    from node.base.tuning import allow_forking, freeze_loaded_objects, tune_interpreter

    prepare_command()
    tune_interpreter()
    allow_forking()
    from node.commands.cli.app import run_command

    code = run_command()
    freeze_loaded_objects()  # the interpreter would search them for garbage several times while it exits
    raise SystemExit(code)
