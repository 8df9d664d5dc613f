"""`collect copy`: its options. The other modules are imported only when it runs."""

import json
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from node.commands.cli.session import Flag, RepeatedOption, Yes
from node.commands.terminal.failures import OK, UsageError

Address = Annotated[str, Parameter(allow_leading_hyphen=True, show_default=False)]
Text = Annotated[str, Parameter(show_default=False)]


def copy_data(
    source: Annotated[
        Address, Parameter(help="A path, a URL, a connection, a task file, file.py:function, or - for standard input.")
    ],
    sink: Annotated[Address, Parameter(help="A file, a folder, a URL, a connection, or - for standard output.")] = "",
    /,
    *,
    table: Annotated[
        RepeatedOption,
        Parameter(name=["-t", "--table"], help="A table to copy; by default all. Repeat it, or use wildcards."),
    ] = (),
    header: Annotated[
        RepeatedOption,
        Parameter(name=["-H", "--header"], help="An HTTP header, as 'Name: value' or @FILE. Its value is kept secret."),
    ] = (),
    proxy: Annotated[Text, Parameter(help="The URL or the name of a proxy for the source.")] = "",
    schema: Annotated[Text, Parameter(help="Copy only this schema of the source. By default all are copied.")] = "",
    query: Annotated[Text, Parameter(help="Copy the result of this SELECT.")] = "",
    where: Annotated[RepeatedOption, Parameter(help="Copy only the rows that meet this SQL condition.")] = (),
    compute: Annotated[
        RepeatedOption, Parameter(help="Add or replace a column with SQL, such as 'total = price * qty'.")
    ] = (),
    sink_table: Annotated[Text, Parameter(help="The name of the table or subfolder in the sink.")] = "",
    incremental: Annotated[Text, Parameter(help="A column that grows. The next call copies only newer rows.")] = "",
    write_mode: Annotated[
        Literal["replace", "append", "upsert"] | None,
        Parameter(help="Replace the rows that the sink has, add to them, or update them by key."),
    ] = None,
    replace_by: Annotated[
        Text, Parameter(help="A column, such as day. Replace only the rows with the values that this copy brings.")
    ] = "",
    key: Annotated[RepeatedOption, Parameter(help="The columns by which a database sink updates its rows.")] = (),
    transform: Annotated[
        RepeatedOption, Parameter(help="A Python function that changes each row, as file.py:name or module:name.")
    ] = (),
    targets: Annotated[
        Text, Parameter(help="A list, such as customers.csv. Copy once for each row, which fills in {target.FIELD}.")
    ] = "",
    target: Annotated[
        RepeatedOption, Parameter(help="With --targets: copy, reload or refresh only the one with this id.")
    ] = (),
    limit: Annotated[int | None, Parameter(help="Copy at most this many rows of each table, as a sample.")] = None,
    sink_format: Annotated[Text, Parameter(name="--format", help="For a folder or -: parquet, csv or jsonl.")] = "",
    source_format: Annotated[
        Text, Parameter(help="csv, jsonl, json, parquet, lines, sqlite, duckdb, crawl or feed.")
    ] = "",
    settings: Annotated[
        RepeatedOption, Parameter(name="--set", help="Any key of a task file, such as 'source.delimiter=;'.")
    ] = (),
    due: Annotated[str | None, Parameter(help="The day or the time to fill into {due:FORMAT}. By default now.")] = None,
    follow: Annotated[Flag, Parameter(help="Keep copying new changes or messages, until Ctrl-C.")] = False,
    keep_slot: Annotated[Flag, Parameter(help="With --follow: keep the replication slot for the next call.")] = False,
    full_refresh: Annotated[Flag, Parameter(help="Start from the beginning, and replace the earlier copy.")] = False,
    stream: Annotated[RepeatedOption, Parameter(help="With --follow --full-refresh: load only this table again.")] = (),
    accept_new: Annotated[Flag, Parameter(help="Copy the new tables and columns that a mask holds back.")] = False,
    reload: Annotated[Flag, Parameter(help="Load all rows again by key, and keep the other rows of the copy.")] = False,
    save: Annotated[Path | None, Parameter(help="Copy nothing, but write this task file for a mesh.")] = None,
    yes: Yes = False,
    quiet: Annotated[Flag, Parameter(name=["-q", "--quiet"], help="Print only warnings and errors.")] = False,
    output: Annotated[
        Literal["table", "json"], Parameter(name=["-o", "--output"], help="json prints the result for programs.")
    ] = "table",
) -> int:
    """Copy files, tables or an API to a file, a folder or a database. Needs no node.

    If a copy is interrupted, the same command continues it. If the sink has other data, it needs --write-mode.
    Passwords come from the URL, the environment, files such as ~/.pgpass, or a prompt.

    For example:

        collect copy sales.csv sales.parquet
        collect copy orders.csv shop.db --where "status = 'paid'"
        collect copy orders.csv shop.db --compute "total = price * qty"
        collect copy postgresql://me@localhost/shop lake/
        collect copy mysql://me@db/shop postgresql://me@dwh/reports --table orders --incremental updated_at
        collect copy 'mysql://me@db/{target.db}' all.db --targets customers.csv
        collect copy customers.toml --target acme --reload
        collect copy https://api.example.org/items - | jq .
        collect copy 'https://api.example.org/{stream}' api.db -t issues -t labels
        collect copy task.toml
    """
    if unknown := next((word for word in (source, sink) if word.startswith("-") and word != "-"), None):
        raise UsageError(f"unknown option {unknown.partition('=')[0]}; `collect copy --help` lists the options")
    if reload and full_refresh:
        raise UsageError("--reload keeps the rows that --full-refresh drops; leave out one of them")
    if stream and not full_refresh:
        raise UsageError("--stream needs --full-refresh; to choose the tables to copy, use --table")
    if reload and accept_new:
        raise UsageError("--reload cannot be combined with --accept-new; copy with --accept-new first")

    from node.commands.cli.copy import summary
    from node.commands.copy.arguments import CopyArguments

    if proxy:
        settings = (*settings, f"source.proxy={json.dumps(proxy, ensure_ascii=False)}")
    arguments = CopyArguments(
        source=source, sink=sink, tables=table, schema=schema, query=query, sink_table=sink_table, key=key,
        incremental=incremental, source_format=source_format, sink_format=sink_format, settings=settings,
        follow=follow, keep_slot=keep_slot, where=where, compute=compute, targets=targets,
        functions=transform, limit=limit, write_mode=write_mode or "", replace_by=replace_by, headers=header,
        due=due,
    )  # fmt: skip
    if save is not None and target:
        raise UsageError("--save writes a task for all targets; leave out --target")
    if save is not None and due is not None:
        raise UsageError("--save writes a task for all days; leave out --due")
    if save is not None:
        from node.commands.copy.saving import save_task

        save_task(arguments, save, yes=yes)
        return OK
    if sink == "-" and output == "json":
        raise UsageError("--output json and the sink - both need standard output; leave out one of them")
    return summary.run_copy_command(
        arguments, yes=yes, full_refresh=full_refresh, streams=stream, accept_new=accept_new, reload=reload,
        targets=target, quiet=quiet, output=output,
    )  # fmt: skip
