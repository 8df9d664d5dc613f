"""The command line: `collect`, which controls a mesh through any node, and the flags of `collect-node`.

A command calls the HTTP API through `node.client` and stores nothing. Its docstring is its help text.

    app             the list of commands; runs one and returns its exit code
    session         options that all commands share, and the call to a node
    contexts        which nodes and which token a command uses
    show            list, show, why, errors
    control         pause, resume, retry, cancel, delete
    submit          submit; spec_files reads the task files
    watch           watch, wait
    export          export
    mesh            cluster, plugins, top
    drain           drain
    verify          verify
    token           token: join tokens, key rotation, revocations
    bench_tasks     bench tasks; bench_records: bench records; bench_control: the control requests of both
    output          prints tables, JSON and CSV
    failures        exit codes, and problems as text
    node_flags      the flags of `collect-node`

May import `node.client`, `node.schema`, `node.spec.units`, `node.config`, `node.check` and `tui`.
"""


def main() -> None:
    """Entry point of `collect`."""
    from node.cli.app import run

    raise SystemExit(run())
