"""Runs `collect copy` in a child process, which keeps its workers, signals and libraries out of the caller's."""

import contextlib
import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec

from collect_node.client.errors import CopyFailed, InvalidInput, NotInstalled
from collect_node.client.functions import serve_functions
from collect_node.client.task_files import convert_object
from collect_node.schema.copy import ARGUMENTS_FROM_STDIN, STOP_TIMEOUT, CopyFailure, CopyResult

Address = str | os.PathLike[str]


def copy(
    source: Address,
    sink: Address | None = None,
    *,
    table: str | Iterable[str] = (),
    schema: str | None = None,
    query: str | None = None,
    where: str | Iterable[str] = (),
    compute: Mapping[str, str] | None = None,
    sink_table: str | None = None,
    incremental: str | None = None,
    key: str | Iterable[str] = (),
    transform: Callable[[Any], Any] | str | Sequence[Callable[[Any], Any] | str] = (),
    limit: int | None = None,
    format: Literal["parquet", "csv", "jsonl"] | None = None,  # noqa: A002 -- the option's name in the command
    source_format: Literal["csv", "jsonl", "json", "parquet", "lines", "sqlite", "duckdb"] | None = None,
    set: Mapping[str, Any] | None = None,  # noqa: A002 -- as above
    follow: bool = False,
    keep_slot: bool = False,
    full_refresh: bool = False,
    accept_new: bool = False,
    reload: bool = False,
    save: Address | None = None,
    yes: bool = False,
    timeout: float | None = None,
    check: bool = True,
    progress: bool = False,
    executable: Address | None = None,
) -> CopyResult:
    """Copy files, tables or an API to a file, a folder or a database, as `collect copy` does. It needs no node.

        result = copy("postgresql://me@localhost/shop", "lake/", table=["orders"], incremental="updated_at")

    If the call is interrupted, the copy stops, and the same call continues it. Nothing is asked on the terminal.
    Warnings are in the result, and are also logged to the logger `collect_node`.

    Args:
        source: A path, a URL or the name of a connection. Without `sink`, the path of a task file.
        sink: A file, a folder, a URL or the name of a connection.
        table: The tables to copy, with wildcards. By default all.
        schema: The schema of the source's tables.
        query: Copy the result of this SELECT.
        where: Copy only the rows that meet this SQL condition, or all of these.
        compute: The columns to add or replace, each with its SQL expression: `{"total": "price * qty"}`.
        sink_table: The name of the table or subfolder in the sink.
        incremental: A column that grows. The next call copies only newer rows.
        key: The columns by which a database sink updates its rows.
        transform: A function that gets each row as a dict, and returns a dict, several, or None to drop the row. If its
            parameter is annotated with `pyarrow.Table`, it gets and returns batches. It runs in a thread of this
            process. A list of functions is applied in order.
        limit: Copy at most this many rows of each table, as a sample.
        format: The format of the files in a sink that is a folder.
        source_format: The format of the source, if its name does not tell.
        set: Any other keys of a task file, such as `{"source.delimiter": ";"}`.
        follow: Keep applying the changes of PostgreSQL, until `timeout` or an interruption.
        keep_slot: With `follow`, keep the replication slot, so that the next call continues.
        full_refresh: Start from the beginning, and replace the earlier copy.
        accept_new: Copy the new tables and columns that a mask holds back.
        reload: Load all rows again by key, and keep the other rows of the copy.
        save: Copy nothing, but write this task file for a mesh.
        yes: Replace data that this copy did not write, and drop rows that the source may no longer have.
        timeout: Stop the copy after this many seconds.
        check: With False, a failed or partial result is returned, instead of raising CopyFailed.
        progress: Let the command write to standard error, where it draws progress bars if that is a terminal.
        executable: The path of `collect`. By default that of this installation, or else the one on PATH.

    Raises:
        CopyFailed: The copy failed, timed out, or rejected some rows.
        NotInstalled: Only the package `collect-node-client` is installed.
        InvalidInput: An address is `-`, or a value of `set` cannot be written as JSON.

    """
    options: dict[str, Address | Iterable[str] | None] = {
        "table": table, "schema": schema, "query": query, "sink-table": sink_table, "incremental": incremental,
        "key": key, "format": format, "source-format": source_format, "set": _format_settings(set or {}), "save": save,
        "where": where, "compute": [f'"{name}" = {sql}' for name, sql in (compute or {}).items()],
        "limit": None if limit is None else str(limit),
    }  # fmt: skip
    words = ["copy", *(_format_address(address) for address in (source, sink) if address is not None), "--output=json"]
    for name, value in options.items():
        values = [os.fspath(value)] if isinstance(value, str | os.PathLike) else value or ()
        words += [f"--{name}={each}" for each in values]
    words += [
        *["--full-refresh"] * full_refresh,
        *["--accept-new"] * accept_new,
        *["--reload"] * reload,
        *["--yes"] * yes,
        *["--follow"] * follow,
        *["--keep-slot"] * keep_slot,
    ]
    with serve_functions(transform) as functions:
        words += [f"--transform={function}" for function in functions]
        result = _run_child(_find_command(executable), words, timeout=timeout, progress=progress)
    for warning in [*result.warnings, *(f"{n:,} changed: {why}" for why, n in result.changed_values.items())]:
        logging.getLogger("collect_node").warning("%s", warning)
    if check and result.state != "succeeded":
        raise CopyFailed(result)
    return result


def _format_address(address: Address) -> str:
    if address == "-":
        raise InvalidInput("copy() cannot use standard input or output; give a path in place of '-'")
    text = os.fspath(address)
    return f"./{text}" if text.startswith("-") else text


def _format_settings(settings: Mapping[str, Any]) -> list[str]:
    try:
        return [
            f"{key}={msgspec.json.encode(value, enc_hook=convert_object).decode()}" for key, value in settings.items()
        ]
    except ValueError as error:
        raise InvalidInput(f"set: {error}") from None


def _find_command(executable: Address | None) -> list[str]:
    if executable is None and (Path(__file__).parents[2] / "node" / "cli" / "copy").is_dir():
        return [sys.executable, "-P", "-m", "collect_node.launcher", "node.cli"]
    if path := shutil.which(executable or "collect"):
        return [path]
    raise NotInstalled(None if executable is None else os.fspath(executable))


def _run_child(command: list[str], words: list[str], *, timeout: float | None, progress: bool) -> CopyResult:
    """Send the arguments through a pipe, because every user can read a command line, and URLs may hold passwords.

    The pipe stays open, and the child stops when it closes. It has its own session, so Ctrl-C reaches it only once.
    """
    reader, writer = os.pipe()
    with open(writer, "wb", buffering=0) as pipe:  # noqa: PTH123 -- a descriptor
        try:
            child = subprocess.Popen(  # noqa: S603 -- the project's own command
                [*command, ARGUMENTS_FROM_STDIN],
                stdin=reader,
                stdout=subprocess.PIPE,
                stderr=None if progress else subprocess.PIPE,
                start_new_session=True,
            )
        finally:
            os.close(reader)
        try:
            with contextlib.suppress(BrokenPipeError):  # the child's message says why it has ended
                pipe.write(msgspec.json.encode(words) + b"\n")
            output, errors = child.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            result = _parse_result(*_stop_child(child), child.returncode)
            if result.state != "succeeded":
                result.error = CopyFailure(
                    code="timeout", message=f"stopped after {timeout:g} s; the same call continues the copy"
                )
            return result
        except BaseException:
            _stop_child(child)
            raise
    return _parse_result(output, errors, child.returncode)


def _stop_child(child: "subprocess.Popen[bytes]") -> tuple[bytes, bytes | None]:
    """Let the child commit, and return its output. If it hangs, or the caller is interrupted again, kill it."""
    try:
        child.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            return child.communicate(timeout=STOP_TIMEOUT)
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
    return b"", None


def _parse_result(output: bytes, errors: bytes | None, code: int) -> CopyResult:
    """Decode what the command has printed. It prints no result for `--save`, for wrong usage, or if it is killed."""
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(output, type=CopyResult)
    if code == 0 and not output:
        return CopyResult(state="succeeded")
    ending = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
    message = (errors or b"").decode(errors="replace").strip()[-2000:] or f"`collect copy` {ending}"
    return CopyResult(state="failed", error=CopyFailure(code="usage" if code == 2 else "crashed", message=message))
