"""`copy` and `read`: turns their arguments into a call of `collect copy`, and its result into an exception."""

import contextlib
import datetime as dt
import functools
import importlib.util
import logging
import os
from collections.abc import AsyncIterable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol

import msgspec

from collect_node.client.child import Address, CopyProcess, find_command
from collect_node.client.errors import CopyFailed, InvalidInput
from collect_node.client.functions import serve_functions
from collect_node.client.sending import check_data, send_data
from collect_node.client.task_files import convert_object
from collect_node.schema.copy import CopyResult

if TYPE_CHECKING:
    from collect_node.client.arrow_stream import ArrowStream


class ExportsArrowStream(Protocol):
    """An object with the Arrow stream interface, such as a DataFrame, a pyarrow table or a relation of DuckDB."""

    def __arrow_c_stream__(self, requested_schema: Any = None, /) -> object: ...


Data = Iterable[Any] | AsyncIterable[Any] | ExportsArrowStream
Transforms = Callable[[Any], Any] | str | Sequence[Callable[[Any], Any] | str]
SourceFormat = Literal["csv", "jsonl", "json", "parquet", "lines", "sqlite", "duckdb"]
Options = dict[str, Address | Iterable[str] | bool | None]
"""The options of the command by name. True stands for a flag."""


def copy(
    source: Address | Data,
    sink: Address | None = None,
    *,
    table: str | Iterable[str] = (),
    header: str | Iterable[str] = (),
    proxy: str | None = None,
    schema: str | None = None,
    query: str | None = None,
    where: str | Iterable[str] = (),
    compute: Mapping[str, str] | None = None,
    sink_table: str | None = None,
    incremental: str | None = None,
    write_mode: Literal["replace", "append", "upsert"] | None = None,
    replace_by: str | None = None,
    key: str | Iterable[str] = (),
    transform: Transforms = (),
    targets: Address | Iterable[Mapping[str, Any]] | None = None,
    target: str | Iterable[str] = (),
    limit: int | None = None,
    format: Literal["parquet", "csv", "jsonl"] | None = None,  # noqa: A002 -- the option's name in the command
    source_format: SourceFormat | None = None,
    set: Mapping[str, Any] | None = None,  # noqa: A002 -- as above
    due: str | dt.date | None = None,
    follow: bool = False,
    keep_slot: bool = False,
    full_refresh: bool = False,
    stream: str | Sequence[str] = (),
    accept_new: bool = False,
    reload: bool = False,
    save: Address | None = None,
    yes: bool = False,
    timeout: float | None = None,
    check: bool = True,
    progress: bool = False,
    executable: Address | None = None,
) -> CopyResult:
    """Copy files, tables, an API or Python data to a file, a folder or a database, as `collect copy` does.

    It runs that command in a child process, so it needs the full package, but no node. It asks nothing on the terminal.
    The arguments do not appear in the list of processes, so a URL may contain a password.

    Python data is read once, in this thread, into a temporary file. If that raises an exception, you get the same
    exception, and the sink is unchanged. If any other copy is interrupted, the same call continues it.

    Warnings are in the result, and are also logged to the logger `collect_node`.

    Args:
        source: A path, a URL or the name of a connection. Without `sink`, the path of a task file. Or data: an
            iterable or asynchronous iterable of dicts, a DataFrame of pandas or Polars, or an object with the Arrow
            stream interface. An iterable may also yield lists of dicts, or DataFrames.
        sink: A file, a folder, a URL or the name of a connection.
        table: The tables to copy, with wildcards. By default all.
        header: HTTP headers, each as "Name: value". Their values are kept secret.
        proxy: The URL or the name of a proxy for the source.
        schema: The database schema of the source's tables.
        query: Copy the result of this SELECT.
        where: Copy only the rows that meet this SQL condition, or all of these.
        compute: The columns to add or replace, each with its SQL expression: `{"total": "price * qty"}`.
        sink_table: The name of the table or subfolder in the sink. Required to copy data into a database.
        incremental: A column that grows. The next call copies only newer rows.
        write_mode: Replace the rows that the sink has, add to them, or update them by key. It is needed if the sink
            has other data than an earlier copy of this source.
        replace_by: A column, such as "day". Only the rows with the values that this call brings are replaced.
        key: The columns by which a database sink updates its rows.
        transform: A function that gets each row as a dict, and returns a dict, several, or None to drop the row. If its
            parameter is annotated with `pyarrow.Table`, it gets and returns batches. It runs in a thread of this
            process. A list of functions is applied in order.
        targets: Copy once for each row of this list, which fills in `{target.FIELD}` in the source. It is an address
            like `source`, or a few hundred dicts, each with an `id`.
        target: With `targets`, copy, reload or refresh only those with these ids.
        limit: Copy at most this many rows of each table, as a sample.
        format: The format of the files in a sink that is a folder.
        source_format: The format of the source, if its name does not tell.
        set: Any other keys of a task file, such as `{"source.delimiter": ";"}`.
        due: The day or the time to fill into `{due:FORMAT}`. By default now.
        follow: Keep applying the changes of PostgreSQL, until `timeout` or an interruption.
        keep_slot: With `follow`, keep the replication slot, so that the next call continues.
        full_refresh: Start from the beginning, and replace the earlier copy.
        stream: With `follow` and `full_refresh`, load only these tables again.
        accept_new: Copy the new tables and columns that a mask holds back.
        reload: Load all rows again by key, and keep the other rows of the copy.
        save: Copy nothing, but write this task file for a mesh.
        yes: Answer yes to every question, such as that of `full_refresh`. It never changes the write mode.
        timeout: Stop the copy after this many seconds. By default there is no limit.
        check: If false, a failed or partial result is returned, instead of raising `CopyFailed`.
        progress: Let the command write to standard error, where it draws progress bars if that is a terminal.
        executable: The path of `collect`. By default that of this installation, or else the one on PATH.

    Returns:
        The numbers of rows and dead letters, the duration, the warnings, and the outcome for each table.

    Raises:
        CopyFailed: The copy failed, timed out, or rejected some rows.
        NotInstalled: Only the package `collect-node-client` is installed.
        InvalidInput: An address is `-`, a value of `set` cannot be written as JSON, the data has a value that cannot be
            stored, or it is an iterator that has been read before.

    Examples:
        ```python
        from collect_node import copy

        result = copy("orders.csv", "orders.parquet")
        print(result.state, result.rows)

        customers = [{"id": 1, "name": "Ada"}]
        copy(customers, "shop.db", sink_table="customers")
        ```

    """
    options: Options = {
        "table": table, "schema": schema, "query": query, "sink-table": sink_table, "incremental": incremental,
        "key": key, "format": format, "source-format": source_format, "set": _format_settings(set or {}), "save": save,
        "full-refresh": full_refresh, "accept-new": accept_new, "reload": reload, "yes": yes, "follow": follow,
        "keep-slot": keep_slot, "stream": stream, "write-mode": write_mode, "replace-by": replace_by, "target": target,
        "header": header, "proxy": proxy, "due": due.isoformat() if isinstance(due, dt.date) else due,
    }  # fmt: skip
    if isinstance(targets, str | os.PathLike):
        options["targets"] = _format_address(targets)
    elif targets is not None:
        options["set"] = _format_settings({"targets.values": list(map(dict, targets)), **(set or {})})

    sinks = [] if sink is None else [_format_address(sink)]
    with contextlib.ExitStack() as stack:
        options |= _build_row_options(stack, where=where, compute=compute, transform=transform, limit=limit)
        start = functools.partial(_start_child, stack, executable, timeout=timeout, progress=progress)
        if isinstance(source, str | os.PathLike):
            words = _build_words([_format_address(source), *sinks], options)
            child = start()
            child.send_arguments(words)
            return _report_result(child.wait("the same call continues the copy"), check=check)

        # The source is Python data, which the child reads from its socket.
        check_data(source, sink)
        child = start()
        child.send_arguments(_build_words([child.address, *sinks], options))
        result = send_data(child, source, limit=limit, is_filtered=bool(where or compute or transform or set))
        return _report_result(result, check=check)


def read(
    source: Address,
    *,
    table: str | None = None,
    schema: str | None = None,
    query: str | None = None,
    where: str | Iterable[str] = (),
    compute: Mapping[str, str] | None = None,
    transform: Transforms = (),
    limit: int | None = None,
    source_format: SourceFormat | None = None,
    set: Mapping[str, Any] | None = None,  # noqa: A002 -- as in `copy`
    timeout: float | None = None,
    check: bool = True,
    progress: bool = False,
    executable: Address | None = None,
) -> "ArrowStream":
    """Read a file, a table or an API as an Arrow stream, which pandas, Polars and DuckDB accept.

    It needs no node, but it needs `pyarrow`. It returns as soon as the types of the columns are known. If they depend
    on the values, as in a CSV file, the whole source is first read into temporary files.

    Args:
        source: A path, a URL or the name of a connection.
        table: The table to read, if the source has several.
        schema: The database schema of that table.
        query: Read the result of this SELECT.
        where: Read only the rows that meet this SQL condition, or all of these conditions.
        compute: The columns to add or replace, each with its SQL expression, as in `{"total": "price * qty"}`.
        transform: A function that changes each row, or a list of such functions, as for `copy`.
        limit: Read at most this many rows.
        source_format: The format of the source, if its name does not tell.
        set: Any other keys of a task file, such as `{"source.delimiter": ";"}`.
        timeout: Stop if the stream has not been read to its end after this many seconds.
        check: If false, rejected rows are only logged, and counted in the stream's `result`. A failure always raises.
        progress: Let the command write to standard error, where it draws progress bars if that is a terminal.
        executable: The path of `collect`. By default it is that of this installation, or else the one on `PATH`.

    Returns:
        The stream of rows, which can be read once.

    Raises:
        CopyFailed: The source cannot be read. The stream raises it too, instead of ending, if the source fails later or
            if rows were rejected.
        NotInstalled: Only the package `collect-node-client` is installed.
        InvalidInput: An argument is invalid, or `pyarrow` is not installed.

    Examples:
        ```python
        from collect_node import read

        table = read("orders.csv", where="total > 10").read_all()
        print(table.to_pylist())
        ```

    """
    if importlib.util.find_spec("pyarrow") is None:
        raise InvalidInput("read() needs pyarrow; install it with `pip install pyarrow`")
    from collect_node.client.arrow_stream import ArrowStream

    options: Options = {
        "table": table, "schema": schema, "query": query, "source-format": source_format,
        "set": _format_settings(set or {}),
    }  # fmt: skip
    address = _format_address(source)
    with contextlib.ExitStack() as stack:
        options |= _build_row_options(stack, where=where, compute=compute, transform=transform, limit=limit)
        child = _start_child(stack, executable, timeout=timeout, progress=progress)
        child.send_arguments(_build_words([address, child.address], options))
        return ArrowStream(child, stack.pop_all(), functools.partial(_finish_reading, child, check=check))


def _build_row_options(
    stack: contextlib.ExitStack,
    *,
    where: str | Iterable[str],
    compute: Mapping[str, str] | None,
    transform: Transforms,
    limit: int | None,
) -> Options:
    """Return the options that change or select rows. The functions are served until `stack` is closed."""
    return {
        "where": where,
        "compute": [f'"{name}" = {sql}' for name, sql in (compute or {}).items()],
        "transform": stack.enter_context(serve_functions(transform)),
        "limit": None if limit is None else str(limit),
    }


def _start_child(
    stack: contextlib.ExitStack, executable: Address | None, *, timeout: float | None, progress: bool
) -> CopyProcess:
    child = CopyProcess(find_command(executable), timeout=timeout, progress=progress)
    stack.callback(child.close)
    return child


def _build_words(addresses: list[str], options: Options) -> list[str]:
    words = ["copy", *addresses, "--output=json"]
    for name, value in options.items():
        if isinstance(value, bool):
            if value:
                words.append(f"--{name}")
        elif isinstance(value, str | os.PathLike):
            words.append(f"--{name}={os.fspath(value)}")
        elif value:
            words += [f"--{name}={each}" for each in value]
    return words


def _finish_reading(child: CopyProcess, *, check: bool) -> CopyResult:
    result = child.wait("call read() again, with a longer timeout")
    return _report_result(result, check=check or result.error is not None)


def _report_result(result: CopyResult, *, check: bool) -> CopyResult:
    for warning in [*result.warnings, *result.describe_changed_values()]:
        logging.getLogger("collect_node").warning("%s", warning)
    if check and result.state != "succeeded":
        raise CopyFailed(result)
    return result


def _format_address(address: Address) -> str:
    if not isinstance(address, str | os.PathLike):
        raise InvalidInput(f"expected a path, a URL or the name of a connection, but got a {type(address).__name__}")
    if address == "-":
        raise InvalidInput("standard input and output cannot be used from Python; give a path in place of '-'")
    text = os.fspath(address)
    return f"./{text}" if text.startswith("-") else text


def _format_settings(settings: Mapping[str, Any]) -> list[str]:
    try:
        return [
            f"{key}={msgspec.json.encode(value, enc_hook=convert_object).decode()}" for key, value in settings.items()
        ]
    except ValueError as error:
        raise InvalidInput(f"set: {error}") from None
