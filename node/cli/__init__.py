"""The command line: `collect`, which controls a mesh through any node, and the flags of `collect-node`.

A command calls the HTTP API through `AsyncClient`. Its docstring is its help text. `COMMANDS` names
the file of each command. The commands are in `copy/`, `diff/`, `migrate/`, `tasks/`, `connections/`, `cluster/` and
`access/`. These files serve several commands:

    commands        the list of commands
    app             runs a command and returns its exit code
    completion      `collect completion`, which sets up tab completion
    session         options that all commands share, and the call to a node
    inputs          values, the local configuration, and confirmations
    spec_files      reads task files
    local_connections   the user's own connections, and those of local nodes
    passwords       the caller's passwords and defaults for a URL
    ssh             the key and the checked host key of an SSH tunnel or an SFTP server
    text_files      reads keys and certificates
    hosts           the server that a source or sink names, and its private addresses
    startup         waits for a node that is starting on this host
    output          prints tables, JSON, CSV and warnings
    status_line     the line of status of a long command
    failures        exit codes, errors of commands, and problems as text

`node_flags` has the flags of `collect-node`.

May import every part of the project except `node.__main__`. A few commands work without a node, such as
`collect try`, which runs a plugin.
"""


def main() -> None:
    """Entry point of `collect`."""
    from collect_node.platform.processes import prepare_command
    from node.tuning import allow_forking, freeze_loaded_objects, tune_interpreter

    prepare_command()
    tune_interpreter()
    allow_forking()
    from node.cli.app import run_command

    code = run_command()
    freeze_loaded_objects()  # the interpreter would search them for garbage several times while it exits
    raise SystemExit(code)
